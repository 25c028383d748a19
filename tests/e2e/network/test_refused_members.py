"""A closed project on loopback: an invitation leads through the page, and a removal is told."""

import pytest
import trio

from p2pfleet.config.editing import set_keys
from p2pfleet.config.node_file import load_config
from p2pfleet.doctor import network
from p2pfleet.doctor.finding import CheckContext
from tests.compat.released import command
from tests.e2e.local import inputs
from tests.ports import free_port
from tests.support.e2e.key_changes import follow, open_lab, status
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e
lab = pytest.fixture(open_lab, name="lab")


def assert_learns_of_removal(node):
    node.start()
    wait_until("it logs the cause", lambda: "owner removed this node" in node.log())
    found = network.peers(CheckContext(node.data_dir, status=status(node)))
    assert ("removed" in found.seen, "members add" in str(found.advice)) == (True, True)


def test_a_machine_that_reaches_only_the_page_joins_and_learns_of_its_removal(lab, monkeypatch):
    owner = lab.start("--closed")
    invitation, plain = lab.invite(owner), lab.invite(owner)
    owner.stop()
    set_keys(owner.data_dir, {"listen": [f"/ip4/127.0.0.1/tcp/{free_port()}"]})
    owner.start()
    wait_until("the page", lambda: owner.log().count("project page: listening") == 2)
    member = lab.join("member", invitation)
    assert status(member)["projects"][0]["through_pages"]
    peer = status(member)["peer"]
    member.stop()
    command("network", "members", "remove", peer, "--data-dir", owner.data_dir)
    assert_learns_of_removal(member)
    assert "the owner has removed them" in str(status(owner)["project_notices"])

    command("join", plain, "--agree", "--data-dir", folder := lab.prepare("plain"))
    (folder / "invited_pages.json").unlink()  # as after an invitation by 0.5.0
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    (found,) = trio.run(network.entry, CheckContext(folder, load_config(None, data_dir=folder)))
    assert "p2pfleet join LINK" in found.advice


@pytest.mark.long
def test_a_full_publisher_and_the_member_without_a_place_both_say_so(lab):
    owner = lab.start("--closed")
    invitation = lab.invite(owner, "--uses", "9")
    owner.stop()
    set_keys(owner.data_dir, {"places": 8})
    owner.start()
    members = [lab.join(f"pc{number}", invitation) for number in range(9)]
    job = {
        "model": str(lab.model),
        "inputs": list(map(str, inputs(lab.folder / "many", 400))),
        "name": "a",
    }
    owner.client.call("submit", **job, private=True, own_cores=0, quorum=9, batch=1)
    wait_until("the owner says so", lambda: "all its 8 places are taken" in owner.log())
    told = "publisher of a private job refuses this node, because it is full"
    wait_until("a member is told", lambda: any(told in one.log() for one in members), 200)


@pytest.mark.long
def test_a_member_that_has_also_missed_a_new_key_learns_of_its_removal_from_another(lab):
    owner = lab.start("--closed")
    stays, goes = (lab.join(name, lab.invite(owner)) for name in ("stays", "goes"))
    wait_until("they have met", lambda: status(goes)["peers"] == 2)
    peer, address = status(goes)["peer"], status(stays)["addresses"][0]
    goes.stop()
    set_keys(goes.data_dir, {"bootstrap": [address]})
    made = command("project", "replace-key", "--data-dir", owner.data_dir)
    follow(made["owner"], owner, stays)
    command("network", "members", "remove", peer, "--data-dir", owner.data_dir)
    lab.computed(owner, stays)  # so it has the owner's earlier messages
    owner.stop()
    assert_learns_of_removal(goes)
