"""A project's key is replaced, and recovered after a theft, among real nodes on loopback."""

from __future__ import annotations

import shutil

import pytest

from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.owner.records import folder_key
from tests.compat.released import command
from tests.e2e import local
from tests.e2e.local import NodeProcess
from tests.support.e2e.key_changes import Lab, follow, open_lab, status
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


lab = pytest.fixture(open_lab, name="lab")


def test_the_recovery_key_takes_the_project_back_also_for_a_member_that_was_offline(
    lab: Lab,
) -> None:
    owner = lab.start()
    online, offline = lab.join("online"), lab.join("offline")
    thief = lab.join("thief", line='roles = ["publisher"]')
    wait_until("all have met", lambda: status(thief)["peers"] == 3)
    command("pause", "--data-dir", offline.data_dir)
    offline.stop()
    owner.stop()

    parameters = load_network(owner.data_dir / "network.toml").parameters
    stolen, own = folder_key(owner.data_dir), folder_key(thief.data_dir).peer
    fields = {"publishers": [own], "page": "http://127.0.0.1:9", "addresses": ()}
    sign_project(thief.data_dir, parameters, stolen, SEQUENCE_MAX, **fields)
    thief.client.call("reload_network")
    wait_until("the theft", lambda: status(online)["project"]["sequence"] == SEQUENCE_MAX)
    lab.computed(thief, online)
    command("pause", "--data-dir", online.data_dir)
    thiefs = lab.submit(thief, 1)

    # The new machine knows no member, and no member knows its key.
    key = lab.own("new", "recover", lab.link, "--recovery-file", lab.recovery)["owner"]
    new = lab.serve("new")
    offline.start()
    follow(key, new, online, offline)
    for member in (online, offline):
        project = status(member)["project"]
        assert (project["link"], project["publishers"]) == (lab.link, [key])
        shown = local.p2pfleet("status", "--data-dir", member.data_dir).stdout
        assert f"by the recovery key; now {key}" in shown
        command("resume", "--data-dir", member.data_dir)
    lab.computed(new, online, offline)
    job = thief.client.call("job", job=thiefs)
    assert (job["state"], job["open"], job["running"]) == ("active", job["units"], 0)


@pytest.mark.long
def test_a_closed_project_keeps_its_members_through_a_replacement(lab: Lab) -> None:
    owner = lab.start("--closed")
    online, offline = lab.join("online", lab.invite(owner)), lab.join("offline", lab.invite(owner))
    offline.stop()
    done = lab.computed(owner, online)
    command("pause", "--data-dir", online.data_dir)
    lab.submit(owner, 1)
    where = ("--data-dir", owner.data_dir)
    refused = local.p2pfleet("project", "replace-key", *where)
    assert (refused.returncode, "--abandon-jobs" in refused.stderr) == (2, True)

    key = command("project", "replace-key", "--abandon-jobs", *where)["owner"]
    follow(key, owner, online)
    assert owner.client.call("reputation"), "the volunteers' records stay"
    online.stop()
    offline.start()  # only the page can tell it
    follow(key, owner, offline)
    lab.computed(owner, offline, lab.join("newcomer", lab.invite(owner)))
    (archive,) = owner.data_dir.glob("identity-*")
    assert not load_config(None, data_dir=archive).mdns
    local.document("job", "results", done, "--output", lab.folder / "out", "--data-dir", archive)


@pytest.mark.long
def test_recovery_on_a_running_node_drops_whom_the_thief_invited(lab: Lab) -> None:
    owner, thief = lab.start("--closed"), lab.prepare("thief")
    for name in ("identity.key", "network.toml"):
        shutil.copy(owner.data_dir / name, thief)
    addresses = status(owner)["project"]["addresses"]
    command("network", "add-bootstrap", thief / "network.toml", *addresses)
    forged = command("network", "invite", "--data-dir", thief)["invitation"]
    member, accomplice = lab.join("member", lab.invite(owner)), lab.join("accomplice", forged)
    wait_until("all have met", lambda: status(member)["peers"] == 2)

    where = ("--recovery-file", lab.recovery, "--data-dir", owner.data_dir)
    key = command("project", "recover", lab.link, *where)["owner"]
    follow(key, owner, member)
    lab.computed(owner, member)

    def known(node: NodeProcess) -> set[str]:
        return {one["peer"] for one in node.client.call("members") if one["admitted"]}

    wait_until("the new list", lambda: known(member) == known(owner))
    assert known(owner) == {key, status(member)["peer"]}
    assert status(accomplice)["executed"] == 0
