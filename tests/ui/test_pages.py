"""Test the dashboard's merging of a node's answers: names, warnings and several projects."""

import threading
from types import SimpleNamespace

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.owner.records import folder_key, issued_file
from p2pfleet.ui import members, pages
from p2pfleet.ui.fleet import Fleet, Member
from p2pfleet.ui.pages import machine_page, peer_names
from p2pfleet.ui.reader import Entry, NodeReader
from tests.support.waiting import PATIENCE_S


class Answers(NodeReader):
    def __init__(self, **answers):
        super().__init__(None)
        self._answers = answers

    def entry(self, method, every_s):
        return Entry(self._answers.get(method.name))

    def in_background(self, key, fetch, every_s):
        return Entry(self._answers.get(key[0]))


def status(name, outside="", copied="", works_on=(), project=None):
    return {
        "network": {"name": name, "id": name, "closed": True, "outside": outside},
        "identity": {"warning": copied}, "upgrade": "", "clock": {"warning": "wrong clock"},
        "works_on": list(works_on), "project": project, "projects": [], "project_notices": [],
        "abilities": None,
    }  # fmt: skip


def test_a_peer_cannot_pass_for_another_by_choosing_its_name():
    listed = {"a": "Ana", "b": "class", "c": "class", "d": "Dan"}
    reader = Answers(
        members=[{"peer": peer, "name": name, "how": "invited"} for peer, name in listed.items()],
        machines=[{"peer": "d", "name": "garage"}],
        names={"a": "Eve", "e": "Birds", "p": "Eve"},
    )
    names = peer_names(reader, status("lab", project={"name": "Birds", "publishers": ["p"]}))

    assert {peer: (one["name"], one["ambiguous"]) for peer, one in names.items()} == {
        "a": ("Ana", False), "b": ("class", True), "c": ("class", True), "d": ("garage", False),
        "e": ("Birds", True), "p": ("Birds", False),
    }  # fmt: skip


def test_the_machine_page_has_the_work_and_the_warnings_of_every_project():
    statuses = (status("lab", copied="used twice"), status("stars", "expired", works_on=["job"]))
    group = [Member(str(n), "", Answers(status=one), None) for n, one in enumerate(statuses)]

    page = machine_page(SimpleNamespace(testnet=None, members=lambda: group), group[0])

    assert page["works_on"] == ["job"]
    assert page["warnings"] == ["lab: used twice", "wrong clock", "stars: expired"]


def test_the_parts_of_a_job_are_one_row_of_the_work_done():
    def job(name, issued_ms, amount=None, exact=True):
        did = {"task": name[:5], "did": {"kind": "texts", "amount": amount, "exact": exact}}
        found = {"job": name, "name": name, "issued_ms": issued_ms, "units": 14}
        return found | did if amount else found

    jobs = [job("embed (part 1)", 1, 200), job("of 0.4.0", 2), job("embed (part 2)", 3, 100)]
    done = pages._done(
        [
            {"publisher": "a", "own": False, "jobs": jobs},
            {"publisher": "b", "own": False, "jobs": [job("other", 0, 5, exact=False)]},
            {"publisher": "me", "own": True, "jobs": [job("mine", 9, 1000)]},
        ]
    )
    assert [(one["name"], one["text"]) for one in done["latest"]] == [
        ("embed", "300 texts"), ("of 0.4.0", "14 units"), ("other", "about 5 texts"),
    ]  # fmt: skip
    assert (done["jobs"], done["all"]) == (3, "about 305 texts, 14 units")


def test_a_page_that_shows_another_network_cannot_invite(tmp_path):
    owner = folder_key(tmp_path).peer
    lab = NetworkFile(NetworkParameters("lab", owner=owner, puzzle_bits=0, closed=True))
    join_network(tmp_path, lab)

    with pytest.raises(P2pfleetError, match="no longer on this network"):
        members.invite(tmp_path, members.Invite("00" * 32))
    assert issued_file(tmp_path).load() == ()
    assert members.invite(tmp_path, members.Invite(lab.id.hex()))["uses"] == 1


def test_the_views_do_not_wait_for_a_restart_in_the_testnet(tmp_path):
    def restart(number, _):
        view = threading.Thread(target=lambda: seen.extend(fleet.members()), daemon=True)
        view.start()
        view.join(PATIENCE_S)
        assert [one.key for one in seen] == [str(number)]

    seen, node = [], SimpleNamespace(number=1, label="node 1", publisher=False)
    testnet = SimpleNamespace(
        nodes=[node], reload=lambda: None, folder=lambda _: tmp_path, restart=restart
    )
    fleet = Fleet(None, testnet)
    fleet.control("1", "restart")
    assert seen
