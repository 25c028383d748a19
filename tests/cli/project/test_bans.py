"""``project ban``, ``unban``, ``bans`` and ``volunteers`` while no node runs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pfleet.core.model.ids import peer_text
from tests.cli.conftest import Invoke, document
from tests.core.samples import peer
from tests.support.cli.projects import NEW, quick  # noqa: F401

ANN, BO, OTHER_BO, TRICK = (peer_text(peer(name)) for name in "abcd")


@pytest.fixture
def owner(invoke: Invoke, home: Path) -> str:
    made = document(invoke(*NEW))
    names = {ANN: "Ann Lee", BO: "Bo", OTHER_BO: "bo", TRICK: "11.0.0.1"}
    (home / "names.json").write_text(json.dumps(names))
    return made["peer"]


def banned(invoke: Invoke) -> list[tuple[str, str, str]]:
    found = document(invoke("project", "bans", "--json"))["bans"]
    return [(one["peer"] or one["block"], one["name"], one["reason"]) for one in found]


def test_bans_by_name_id_and_address_are_listed_and_lifted(invoke: Invoke, owner: str) -> None:
    assert ANN in invoke("project", "ban", " ann  lee", "--reason", "lies").stdout
    for who in (BO, "11.0.0.1", "2001:db8:1:2::3", "11.0.0.99", ANN):
        assert document(invoke("project", "ban", who, "--json"))["banned"]
    assert banned(invoke) == [
        ("2001:db8:1::/48", "", ""),
        ("11.0.0.0/24", "", ""),
        (BO, "Bo", ""),
        (ANN, "Ann Lee", "lies"),
    ]
    listed = document(invoke("project", "volunteers", "--json"))["volunteers"]
    assert {one["peer"] for one in listed if one["banned"]} == {ANN, BO}
    for who in ("2001:db8:1::/48", "11.0.0.7", "bo", ANN):
        assert document(invoke("project", "unban", who, "--json"))["unbanned"]
    assert banned(invoke) == []


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("ban", "Bo"), OTHER_BO),
        (("ban", "Cy"), "project volunteers"),
        (("ban", ""), "not a peer id"),
        (("ban", "11.0.0.0/16"), "larger than"),
        (("ban", "OWNER"), "your own node"),
        (("ban", ANN, "--reason", "a" * 201), "200"),
        (("ban", ANN, "--reason", "\x1b[2J"), "control"),
        (("unban", ANN), "not banned"),
        (("bans", "--data-dir", "elsewhere"), "no project"),
    ],
)
def test_bad_input_bans_nobody(invoke: Invoke, owner: str, words: tuple[str], says: str) -> None:
    done = invoke("project", *(word.replace("OWNER", owner) for word in words))
    assert (done.exit_code, says in done.stderr, banned(invoke)) == (2, True, [])


def test_the_number_of_bans_is_limited(invoke: Invoke, owner: str, monkeypatch) -> None:
    monkeypatch.setattr("p2pfleet.node.project.owner.bans.BANS_MAX", 1)
    codes = [invoke("project", "ban", who).exit_code for who in (ANN, BO, ANN)]
    assert codes == [0, 2, 0]


def test_a_mere_volunteer_cannot_ban(invoke: Invoke, owner: str, home: Path) -> None:
    member = home.with_name("member")
    document(invoke("join", str(home / "project.json"), "--agree", "--no-start", "--json",
                    "--data-dir", str(member)))  # fmt: skip
    done = invoke("project", "ban", ANN, "--data-dir", str(member))
    assert (done.exit_code, "work deny" in done.stderr) == (2, True)


@pytest.mark.parametrize("text", ["[", "[{}]", '[{"peer": "x"}]', '[{"block": "11.0.0.1"}]'])
def test_a_damaged_file_is_named_and_kept(invoke: Invoke, owner: str, home: Path, text) -> None:
    (home / "project-bans.json").write_text(text)
    done = invoke("project", "ban", ANN)
    assert (done.exit_code > 0, "project-bans.json cannot be read" in done.stderr) == (True, True)
    assert (home / "project-bans.json").read_text() == text
