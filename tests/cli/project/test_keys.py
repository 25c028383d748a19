"""``replace-key``, ``add-recovery`` and ``recover`` on stopped nodes, and ``join`` after them."""

from __future__ import annotations

import base64
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from p2pfleet import Client
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.config.network_file import load_network
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.wire.messages import REPLACEMENTS_MAX
from p2pfleet.node.project.description import parse_project, read_project
from p2pfleet.node.project.folders import make_place
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.owner.recovery_file import read_recovery
from tests.cli.conftest import Invoke, document
from tests.support.cli.project_keys import STRANGER, Run, new, run, show, site, steal
from tests.support.cli.projects import Site

__all__ = ["run", "site"]


@pytest.fixture
def released(run: Run, site: Site, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A project as release 0.3.0 made them: its network's name has no recovery key."""
    monkeypatch.setattr("p2pfleet.node.project.owner.founding.with_recovery", lambda name, _: name)
    made = new(run, site)
    Path(made["recovery_file"]).unlink()
    return made


def test_new_writes_the_recovery_key_outside_the_data_folder_and_warns_until_it_is_moved(
    run: Run, site: Site, invoke: Invoke, home: Path
) -> None:
    made = new(run, site)
    file = Path(made["recovery_file"])
    secret = json.loads(file.read_text())["secret"].encode()
    assert (made["recovery"], file.parent) == ("link", home.parent)
    assert not any(secret in one.read_bytes() for one in home.rglob("*") if one.is_file())
    assert json.loads((home / "project.json").read_text())["format"] == "p2pfleet-project/1"
    assert "protects nothing" in invoke("project", "show").stderr
    assert invoke("project", "export", home.parent).exit_code == 2
    file.rename(home.parent / "stick")
    assert invoke("project", "show").stderr == ""
    assert invoke("project", "add-recovery").exit_code == 2


@pytest.mark.parametrize("file", ["home/key", "about.md", "nowhere/key"])
def test_a_bad_place_for_the_recovery_key_changes_nothing(
    run: Run, invoke: Invoke, home: Path, file: str
) -> None:
    home.mkdir()
    texts = ("--about", "about.md", "--contact", "b", "--no-upnp")
    assert invoke("project", "new", "Birds", *texts, "--recovery-file", file).exit_code == 2
    assert (list(home.iterdir()), Path("about.md").read_text()) == ([], "Which birds sing?")


def test_a_replacement_keeps_the_link_the_colleagues_and_the_requirement(
    run: Run, site: Site, invoke: Invoke, home: Path, tmp_path: Path
) -> None:
    before = new(run, site)
    run("project", "update", "--publisher", STRANGER)
    run("network", "require", home / "network.toml", "--onnxruntime", "1.2")
    (home / "trust.json").write_text(json.dumps([before["peer"], STRANGER]))
    after = run("project", "replace-key")
    assert json.loads((home / "trust.json").read_text()) == [STRANGER]
    old, key = before["peer"], peer_text(folder_key(home).peer)
    assert (after["link"], after["owner"], after["retired_keys"]) == (before["link"], key, [old])
    assert sorted(after["publishers"]) == sorted([key, STRANGER])
    assert after["addresses"] == [one.replace(old, key) for one in before["addresses"]]
    assert run("network", "show", home / "network.toml")["requirement"]["onnxruntime"] == "1.2"
    assert f"now {key}" in invoke("project", "show").stdout
    run("project", "update", "--name", "Songs")

    run("project", "export", tmp_path / "www")
    for name in ("project.json", "keys.json"):
        assert parse_project((tmp_path / "www" / name).read_bytes()) == read_project(home)
    show(site, home)
    joined = run("join", before["link"], "--agree", "--data-dir", tmp_path / "guest")["project"]
    assert (joined["name"], joined["owner"]) == ("Songs", key)
    (archive,) = home.glob("identity-*")
    stale = invoke("project", "update", "--name", "Mine", "--key-dir", archive)
    assert (stale.exit_code, "no longer owns" in stale.stderr) == (2, True)


def test_replacements_are_bounded_and_a_recovery_starts_the_count_again(
    run: Run, site: Site, invoke: Invoke
) -> None:
    made = new(run, site)
    for _ in range(2):
        for _ in range(REPLACEMENTS_MAX):
            run("project", "replace-key")
        refused = invoke("project", "replace-key")
        assert (refused.exit_code, "project recover" in refused.stderr) == (2, True)
        found = run("project", "recover", made["link"], "--recovery-file", made["recovery_file"])
        assert [one["kind"] for one in found["key_changes"]] == ["recover"]


def test_after_the_largest_sequence_a_new_key_updates_again_without_the_thiefs_publisher(
    run: Run, released: Any, invoke: Invoke, home: Path
) -> None:
    thief = steal(home, publishers=[parse_peer(STRANGER)])
    shutil.copy(thief / "project.json", home)
    stuck = invoke("project", "update", "--name", "Songs")
    assert (stuck.exit_code, "replace-key" in stuck.stderr) == (2, True)
    key = run("project", "replace-key")["owner"]
    assert run("project", "update", "--name", "Songs")["publishers"] == [key]


@pytest.mark.parametrize("late", [False, True])
def test_recovery_on_a_new_machine_signs_nothing_that_the_thief_wrote(
    run: Run, site: Site, home: Path, tmp_path: Path, request: Any, late: bool
) -> None:
    made = request.getfixturevalue("released") if late else new(run, site)
    file = (run("project", "add-recovery") if late else made)["recovery_file"]
    guest = ("--agree", "--data-dir", tmp_path / "guest")
    thief = steal(home, name="Coins", page="http://127.0.0.1:9", publishers=[parse_peer(STRANGER)])
    stolen = run("project", "replace-key", "--data-dir", thief)["owner"]
    show(site, thief)
    assert run("join", made["link"], *guest)["project"]["owner"] == stolen

    where = ("--data-dir", tmp_path / "new", "--no-upnp", "--host", "127.0.0.1")
    back = run("project", "recover", made["link"], "--recovery-file", file, *where)
    key = peer_text(folder_key(tmp_path / "new").peer)
    assert (back["link"], back["name"], back["publishers"]) == (made["link"], "Birds", [key])
    assert (back["retired_keys"], len(back["addresses"])) == ([made["peer"], stolen], 1)
    show(site, tmp_path / "new")
    assert run("join", made["link"], *guest)["project"]["owner"] == key
    assert load_network(tmp_path / "guest/network.toml").owner == parse_peer(key)


def test_a_member_misled_by_a_thiefs_recovery_key_follows_after_it_leaves_and_joins(
    run: Run, released: Any, site: Site, invoke: Invoke, home: Path, tmp_path: Path
) -> None:
    link, guest = released["link"], ("--data-dir", tmp_path / "guest")
    thief = steal(home)
    run("project", "add-recovery", "--data-dir", thief, "--recovery-file", "false.key")
    show(site, thief)
    run("join", link, "--agree", *guest)
    file = run("project", "add-recovery")["recovery_file"]
    recovery = invoke("project", "recover", link, "--recovery-file", file, "--json")
    assert "will not follow" in recovery.stderr
    show(site, home)
    assert invoke("join", link, "--agree", *guest).exit_code == 3
    run("leave", *guest)
    run("join", link, "--agree", *guest)
    assert run("project", "show", *guest)["owner"] == document(recovery)["owner"]


def test_another_projects_or_a_damaged_recovery_key_changes_nothing(
    run: Run, site: Site, invoke: Invoke, home: Path, tmp_path: Path
) -> None:
    made, other = new(run, site), new(run, site, "--data-dir", tmp_path / "other")
    content = json.loads(Path(made["recovery_file"]).read_text())
    Path("changed").write_text(json.dumps(content | {"secret": "0" * 64}))
    before = read_project(home)
    codes = [
        invoke("project", "recover", made["link"], "--recovery-file", file).exit_code
        for file in (other["recovery_file"], "changed", home / "identity.key", "missing")
    ]
    assert (codes, read_project(home)) == ([3, 6, 6, 2], before)


def test_a_closed_project_keeps_its_members_and_invites_with_the_new_key(
    run: Run, site: Site, invoke: Invoke, home: Path, tmp_path: Path
) -> None:
    made = new(run, site, "--closed")
    run("network", "members", "add", STRANGER, "--name", "Ann")
    stale = run("network", "invite")["invitation"]
    swarm_key = load_network(home / "network.toml").swarm_key
    recover = ("recover", made["link"], "--recovery-file", made["recovery_file"])
    for command in (("replace-key",), recover):
        key = run("project", *command)["owner"]
        rows = run("network", "members", "list")
        rows = rows["members"] if isinstance(rows, dict) else rows
        assert {one["peer"]: one["name"] for one in rows} == {key: "", STRANGER: "Ann"}
    guest = ("--agree", "--data-dir", tmp_path / "guest")
    for invitation in (run("network", "invite")["invitation"], stale):
        invoke("join", invitation, *guest)
        joined: NetworkFile = load_network(tmp_path / "guest/network.toml")
        assert (joined.owner, joined.swarm_key) == (parse_peer(key), swarm_key)


def test_a_damaged_key_points_to_the_recovery_which_then_completes(run, site, invoke, home):
    made = new(run, site)
    (home / "identity.key").write_text("half a")
    assert "project recover" in invoke("project", "update", "--name", "Songs").stderr
    back = run("project", "recover", made["link"], "--recovery-file", made["recovery_file"])
    assert back["owner"] == peer_text(folder_key(home).peer) != made["peer"]
    assert (home / "identity.damaged").read_text() == "half a"


NEED_THE_KEY = [
    ("run", "--for", "1s"), ("job", "list"), ("identity", "show"), ("doctor",),
    ("project", "update", "--name", "Songs"), ("project", "replace-key"),
    ("network", "create", "other.toml", "--name", "other", "--owned"),
    ("join", "home/project.json", "--agree"),
]  # fmt: skip


@pytest.mark.parametrize("release", ["this", "0.7.0"])
def test_no_command_replaces_a_missing_key_unasked(run, site, invoke, home, release):
    made = new(run, site)
    (home / "identity.key").rename("backup")
    if release == "0.7.0":
        (home / "identity.made").unlink()
        SqliteStore.open(home / "node.sqlite").close()
    for words in NEED_THE_KEY:
        done = invoke(*words)
        said = " ".join(done.output.split())
        assert (done.exit_code != 0, "identity.key is missing" in said) == (True, True), (
            words,
            said,
        )
        assert ("backup" in said, "project recover" in said) == (True, True)
    with pytest.raises(P2pfleetError, match="is missing"):
        Client(data_dir=home).start()
    assert not (home / "identity.key").exists()
    Path("backup").rename(home / "identity.key")
    assert run("identity", "show")["peer"] == made["peer"]


@pytest.mark.parametrize("lose", [Path.unlink, lambda key: key.write_text("half a")])
def test_a_lost_key_is_given_up_on_request_and_other_projects_keep_theirs(run, site, home, lose):
    new(run, site)
    run("network", "create", "other.toml", "--name", "other", "--puzzle-bits", "0")
    kept = folder_key(other := make_place(home, load_network(Path("other.toml")))).peer
    lose(home / "identity.key")
    (renewed,) = run("identity", "renew")["identities"]
    assert (renewed["peer"], folder_key(other).peer) == (peer_text(folder_key(home).peer), kept)


def test_any_changed_character_of_a_recovery_file_is_refused(run, site, invoke, tmp_path):
    made = new(run, site, "--closed", "--contact", "Zoë")
    whole, file = Path(made["recovery_file"]).read_text(), tmp_path / "stick"
    right = read_recovery(Path(made["recovery_file"]))
    for at in (at for at, char in enumerate(whole) if not char.isspace()):
        file.write_text(whole[:at] + ("1" if whole[at] != "1" else "2") + whole[at + 1 :])
        with pytest.raises(P2pfleetError, match="damaged"):
            read_recovery(file)

    swarm_key = right.network.swarm_key.hex()
    file.write_text(whole.replace(swarm_key, swarm_key[::-1]))
    place = "--recovery-file", file, "--data-dir", tmp_path / "new"
    assert invoke("project", "recover", made["link"], *place).exit_code == 6
    assert not (tmp_path / "new").exists()

    fields = json.loads(whole)
    file.write_text(json.dumps(fields, sort_keys=True, ensure_ascii=False), "utf-16")
    assert read_recovery(file) == right
    del fields["checksum"]
    file.write_text(json.dumps(fields | {"format": "p2pfleet-recovery/1"}))
    assert read_recovery(file) == right


def test_an_invitation_with_a_damaged_swarm_key_is_refused(run, site, invoke, home):
    new(run, site, "--closed")
    run("network", "invite", "--output", "invitation")
    prefix, _, body = Path("invitation").read_text().strip().partition(":")
    key = load_network(home / "network.toml").swarm_key
    data = base64.urlsafe_b64decode(body + "==").replace(key, key[::-1])
    damaged = f"{prefix}:{base64.urlsafe_b64encode(data).decode().rstrip('=')}"
    refused = invoke("network", "join", damaged, "--data-dir", "guest")
    assert (refused.exit_code, "swarm key is damaged" in refused.stderr) == (2, True)


def test_the_store_of_a_deleted_key_is_archived_by_a_recovery(run, site, home):
    made = new(run, site)
    (home / "identity.key").unlink()
    SqliteStore.open(home / "node.sqlite").close()
    run("project", "recover", made["link"], "--recovery-file", made["recovery_file"])
    assert len([*home.glob("identity-lost-*/node.sqlite")]) == 1


def test_a_key_that_others_may_read_stops_a_recovery_before_any_change(run, site, invoke, home):
    made = new(run, site)
    (home / "identity.key").chmod(0o644)
    refused = invoke("project", "recover", made["link"], "--recovery-file", made["recovery_file"])
    assert (refused.exit_code, "others may read" in refused.stderr) == (1, True)
    assert run("project", "show")["owner"] == made["peer"]
