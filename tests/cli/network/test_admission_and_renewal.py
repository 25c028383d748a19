"""Set-up that is repeated, an invitation that admits no more, and a copy's new identity."""

from __future__ import annotations

import json
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.cli.network import invitations
from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.effects import SaveAcceptance
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.wire.messages import Acceptance
from p2pfleet.doctor import membership
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.node.data_dir import DEFAULT_NETWORK, set_up
from p2pfleet.node.notices import invitation_problem
from p2pfleet.node.project.folders import make_place
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.node.project.owner.entry_points import published_endpoints
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.renewal import current_peer, finish_renewal
from p2pfleet.node.restore import restored_roster
from p2pfleet.runtime.crypto.membership import read_admission
from p2pfleet.system.clocks import utc_text
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import serving
from tests.ports import free_port
from tests.support.cli.first_network import Run, done, searches  # noqa: F401

# ruff: noqa: F811

OPEN = NetworkFile(NetworkParameters("birds", puzzle_bits=4))


def admission(folder: Path | str) -> Any:
    return read_admission(Path(folder, "admission").read_bytes())


def accept(owner: Path, folder: str, stored_in: str) -> None:
    """Store the owner's acceptance of ``folder``'s node."""
    shown, signer = admission(folder), folder_key(owner)
    at = shown.invitation.issued_ms
    sealed = signer.seal(Acceptance(shown.admission.network, signer.peer, at, shown.sealed))
    with closing(SqliteStore.open(Path(stored_in, "node.sqlite"))) as store:
        store.apply([SaveAcceptance(shown.admission.key, shown.admission.peer, sealed)])


def checked(folder: str) -> Finding:
    config = load_config(None, data_dir=Path(folder).absolute())
    (found,) = membership.admission(CheckContext(config.data_dir, config))
    return found


# ---- repeating a set-up ----------------------------------------------------------------------


def test_new_without_consent_is_repeated_with_the_same_network_and_the_new_options(
    invoke: Invoke, done: Run, home: Path
) -> None:
    first = done("new", "lab", "--port", free_port())
    network, file = load_network(home / "network.toml"), home / "node.toml"
    file.write_text("timeout_multiplier = 3\n" + file.read_text())
    assert done("new", "lab", "--agree", "--no-upnp")["addresses"] == first["addresses"]
    config = load_config(None)
    assert (config.network, config.upnp_mode, config.timeout_multiplier) == (network, "off", 3)
    assert may_start(config)
    assert "already set up" in invoke("network", "new", "lab", "--agree").stderr


@pytest.mark.parametrize("step", ["finish_setup", "_invite", "configuration"])
def test_new_is_repeated_after_an_interruption(
    invoke: Invoke, done: Run, home: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def interrupt(*_: Any) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        if step == "configuration":
            patch.setattr("p2pfleet.node.data_dir.write_file", interrupt)
        else:
            patch.setattr(invitations, step, interrupt)
        assert invoke("network", "new", "lab", "--agree").exit_code
    assert (home / "network.toml").exists()
    assert done("new", "lab", "--agree")["invitation"]
    assert may_start(load_config(None))


def test_new_does_not_take_over_a_members_folder(invoke: Invoke, done: Run) -> None:
    done("join", done("new", "lab")["invitation"], "--data-dir", "v")
    assert "already set up" in invoke("network", "new", "lab", "--data-dir", "v").stderr


@pytest.mark.parametrize("command", ["init", "join"])
def test_init_and_join_are_repeated_with_consent_or_as_a_publisher(
    invoke: Invoke, done: Run, command: str
) -> None:
    typed = ["init"] if command == "init" else ["network", "join", done("new", "lab")["invitation"]]

    def again(folder: str, *options: str) -> Any:
        return document(invoke(*typed, *options, "--data-dir", folder, "--json"))["peer"]

    assert again("a", "--profile", "vehicle") == again("a", "--agree")
    assert Path("a/node.toml").read_text().startswith("# Profile: vehicle")
    assert again("b") == again("b", "--profile", "publisher")
    assert load_config(None, data_dir=Path("b")).roles == ("publisher",)
    assert may_start(load_config(None, data_dir=Path("a")))


def test_invitations_record_the_public_port_that_they_name(done: Run, home: Path) -> None:
    made = done("new", "lab", "--agree")
    assert published_endpoints(home) == ()
    with serving(home) as node:
        for public in ("11.0.0.1/tcp/4741", "11.0.0.2/tcp/4742", "11.0.0.3/tcp/4742"):
            ways = [f"/ip4/{one}/p2p/{made['peer']}" for one in ("192.168.1.7/tcp/9", public)]
            told = node.status() | {"addresses": ways}
            told["network"]["id"] = made["network"]["id"]
            node.answers["status"] = lambda _, told=told: told
            done("invite")
    assert published_endpoints(home) == (("11.0.0.3", 4742), ("11.0.0.1", 4741))


# ---- admission -------------------------------------------------------------------------------


def test_join_and_doctor_give_the_deadline_and_doctor_says_when_it_has_passed(
    invoke: Invoke, done: Run, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = done("new", "lab")
    deadline = utc_text(made["expires_ms"])
    for folder in ("late", "punctual"):
        joined = invoke("network", "join", made["invitation"], "--data-dir", folder)
        assert f"by {deadline}" in joined.stderr
    assert deadline in checked("late").advice
    accept(home, "punctual", "punctual")
    monkeypatch.setattr(time, "time_ns", lambda: (made["expires_ms"] + 1) * 10**6)
    found = checked("late")
    assert (found.level, f"expired at {deadline}" in found.seen) == ("problem", True)
    assert "p2pfleet network join INVITATION --data-dir" in found.advice
    assert checked("punctual").level == "ok"


def test_the_list_counts_the_uses_of_each_invitation_even_after_a_removal(
    invoke: Invoke, done: Run, home: Path
) -> None:
    done("new", "lab")
    made = done("invite", "--uses", 2)
    for folder, said in [("first", "used by 1"), ("second", "used up")]:
        peer = done("join", made["invitation"], "--data-dir", folder)["peer"]
        accept(home, folder, home)
        assert f"for 2 machines, {said}," in invoke("network", "members", "list").stdout
    assert [one["used"] for one in done("members", "remove", peer)["invitations"]] == [0, 2]


def test_a_used_up_or_withdrawn_invitation_is_named_as_far_as_it_is_known(
    done: Run, home: Path
) -> None:
    made = done("new", "lab", "--uses", 1)
    for folder in ("first", "second"):
        done("join", made["invitation"], "--data-dir", folder)
    own, roster = admission("second"), restored_roster(load_config(None).network, (), 0)
    said = [
        invitation_problem(roster, own.admission.peer, own.invitation, made["expires_ms"], [cause])
        for cause in ("busy", "spent")
    ]
    assert (said[0], "have used up" in said[1]) == ("", True)
    accept(home, "first", "second")
    assert "used up" in checked("second").seen
    accept(home, "first", "first")
    done("members", "remove", made["key"])
    shutil.copy(home / "network.toml", "first")
    assert "withdrew" in checked("first").seen


# ---- a new identity --------------------------------------------------------------------------


def test_renew_replaces_every_projects_identity_and_keeps_the_rest(
    invoke: Invoke, done: Run
) -> None:
    text = done("new", "lab")["invitation"]
    done("join", text, "--agree", "--data-dir", "copy")
    copy = Path("copy").absolute()
    further = make_place(copy, OPEN)
    assert invoke("identity", "renew", text, "--data-dir", copy).exit_code == 0
    SqliteStore.open(copy / "node.sqlite").close()
    before = [current_peer(one) for one in (copy, further)]
    kept = {one: (copy / one).read_bytes() for one in ("node.toml", "agreement.json")}
    other = done("new", "other", "--data-dir", "other")["invitation"]
    for wrong, reason in (((), "needs a new invitation"), ((other,), "not on the network")):
        refused = invoke("identity", "renew", *wrong, "--data-dir", copy)
        assert (refused.exit_code, reason in refused.stderr) == (2, True)
    assert [current_peer(one) for one in (copy, further)] == before

    rows = document(invoke("identity", "renew", text, "--data-dir", copy, "--json"))["identities"]
    assert [one["previous"] for one in rows] == before
    assert [one["peer"] for one in rows] == [current_peer(one) for one in (copy, further)]
    assert not {one["peer"] for one in rows} & set(before)
    assert admission(copy).admission.peer == folder_key(copy).peer
    assert kept == {one: (copy / one).read_bytes() for one in kept}
    (aside,) = copy.glob(f"identity-{before[0][-8:]}-*")
    assert (current_peer(aside), (aside / "node.sqlite").exists()) == (before[0], True)
    assert not (copy / "node.sqlite").exists()


def test_renew_protects_the_owners_key_and_leaves_a_running_node_to_switch(
    invoke: Invoke, done: Run, home: Path
) -> None:
    made = done("new", "lab", "--agree")
    assert "--owner" in invoke("identity", "renew", made["invitation"]).stderr
    with serving(home) as node:
        node.answers["restart"] = lambda _: True
        found = document(invoke("identity", "renew", made["invitation"], "--owner", "--json"))
    assert (found["restarted"], current_peer(home)) == (True, made["peer"])
    finish_renewal(home)
    assert current_peer(home) == found["identities"][0]["peer"] != made["peer"]


def test_doctor_checks_every_project(invoke: Invoke, done: Run, home: Path) -> None:
    set_up(home, "publisher", DEFAULT_NETWORK)
    with serving(home):
        checks = json.loads(invoke("doctor", "--json").stdout)["checks"]
    assert "p2pfleet join LINK" in next(
        one["advice"] for one in checks if one["check"] == "project"
    )
    done("new", "lab", "--agree", "--data-dir", "two")
    two = Path("two").absolute()
    with serving(two), serving(make_place(two, OPEN)) as node:
        told = node.status() | {"identity": {"copied": True, "warning": ""}}
        node.answers["status"] = lambda _: told
        result = invoke("doctor", "--data-dir", two)
    assert result.exit_code == 1
    further = result.stdout.partition("project birds\n")[2]
    assert f"run: p2pfleet identity renew --data-dir {two}\n" in further
