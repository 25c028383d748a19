"""``network new``, ``invite`` and ``join``, and the members that they bring."""

from __future__ import annotations

import socket
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.config.node_file import load_config
from p2pfleet.core.effects import SaveAcceptance
from p2pfleet.core.wire.messages import Acceptance
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.runtime.crypto.membership import read_admission, read_invitation
from tests.cli.conftest import Invoke
from tests.cli.fake_node import serving
from tests.support.cli.first_network import Run, done, searches
from tests.support.cli.machine import machine

__all__ = ["done", "searches"]


def admit(owner: Path, folder: Path) -> None:
    """Store in the owner's folder what its node stores when it admits the node of ``folder``."""
    shown, signer = read_admission((folder / "admission").read_bytes()), folder_key(owner)
    body = Acceptance(
        shown.admission.network, signer.peer, shown.invitation.issued_ms, shown.sealed
    )
    with closing(SqliteStore.open(owner / "node.sqlite")) as store:
        store.apply(
            [
                SaveAcceptance(
                    key=shown.admission.key, peer=shown.admission.peer, acceptance=signer.seal(body)
                )
            ]
        )


def test_a_publisher_is_told_once_that_two_ports_are_forwarded(invoke: Invoke) -> None:
    said = invoke("network", "new", "lab", "--profile", "publisher", "--upnp").stderr
    assert (said.count("(UPnP)"), "a second port" in said) == (1, True)


def test_a_new_network_is_ready_to_run_and_its_invitation_leads_to_it(
    done: Run, home: Path, tmp_path: Path, searches: list[str]
) -> None:
    made = done("new", "lab", "--agree", "--upnp")
    config = load_config(None, data_dir=home)
    port = config.listen[0].rpartition("/")[2]
    assert config.network.parameters.closed
    assert (may_start(config), config.upnp_mode, len(searches)) == (True, "on", 1)
    done("join", made["invitation"], "--agree", "--data-dir", tmp_path / "second")
    second = load_config(None, data_dir=tmp_path / "second")
    assert second.bootstrap == tuple(
        f"{host}/tcp/{port}/p2p/{made['peer']}" for host in ("/ip4/192.168.1.7", "/ip6/2001:db8::7")
    )
    assert (may_start(second), second.file) == (True, tmp_path / "second" / "node.toml")
    assert done("invite")["addresses"] == made["addresses"]
    done("require", "--onnxruntime", "1.20.0")
    assert done("show")["requirement"]["onnxruntime"] == "1.20.0"


def test_by_default_no_router_is_searched_for_and_the_limit_is_named(
    invoke: Invoke, home: Path, searches: list[str]
) -> None:
    told = invoke("network", "new", "lab")
    assert read_invitation(told.stdout).invitation.uses == 10
    assert "outside this LAN" in told.stderr
    config = load_config(None, data_dir=home)
    assert (searches, config.upnp_mode, may_start(config)) == ([], "off", False)


def test_a_member_of_a_closed_network_maps_no_port_by_default(done: Run, tmp_path: Path) -> None:
    done("join", done("new", "lab")["invitation"], "--agree", "--data-dir", tmp_path / "second")
    config = load_config(None, data_dir=tmp_path / "second")
    assert (config.upnp, replace(config, upnp_told=True).upnp_mode) == ("auto", "off")


def test_a_refused_new_network_changes_nothing(invoke: Invoke, done: Run, home: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for arguments, reason in (
            (("My Lab",), "lowercase"),
            (("lab", "--port", taken.getsockname()[1]), "Cannot listen"),
        ):
            refused = invoke("network", "new", *arguments)
            assert (refused.exit_code, reason in refused.stderr) == (2, True)
    assert not home.exists()
    text = done("new", "lab")["invitation"]
    before = {one: one.read_bytes() for one in home.iterdir()}
    assert "already set up" in invoke("network", "new", "other").stderr
    assert {one: one.read_bytes() for one in home.iterdir()} == before
    assert invoke("network", "join", text, "--bootstrap", "x", "--data-dir", "new").exit_code == 2
    assert not Path("new").exists()


def test_the_invitation_of_a_running_owner_has_its_addresses_without_add_bootstrap(
    invoke: Invoke, done: Run, home: Path
) -> None:
    made = done("create", "lab.toml", "--name", "lab", "--closed")
    assert invoke("init", "--network", "lab.toml").exit_code == 0
    assert "holds no address" in invoke("network", "invite", "lab.toml").stderr
    lan, own = (f"/ip4/{one}/tcp/9/p2p/{made['owner']}" for one in ("10.0.0.2", "127.0.0.1"))
    with serving(home) as node:
        told = node.status() | {"addresses": [lan, own]}
        told["network"]["id"] = made["id"]
        node.answers["status"] = lambda _: told
        assert read_invitation(done("invite", "lab.toml")["invitation"]).network.bootstrap == (lan,)


def test_init_may_follow_join_until_the_configuration_is_edited(
    invoke: Invoke, done: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine(monkeypatch, cores=4, gib=16)
    text = done("new", "lab")["invitation"]
    for name in ("plain", "edited"):
        done("join", text, "--data-dir", name, "--agree")
    assert load_config(None).slots == load_config(None, data_dir=Path("plain")).slots == 3
    edited = Path("edited/node.toml")
    edited.write_text(edited.read_text().replace("slots = 3", "slots = 2"))
    assert invoke("init", "--profile", "publisher", "--data-dir", "plain").exit_code == 0
    assert load_config(None, data_dir=Path("plain")).roles == ("publisher",)
    assert "already set up" in invoke("init", "--data-dir", "edited").stderr
    done("join", text, "--data-dir", "edited")
    assert "slots = 2" in edited.read_text()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_invitation_may_be_wrapped_and_saved_by_any_editor(done: Run, encoding: str) -> None:
    text = done("new", "lab")["invitation"]
    Path("paper").write_bytes(f"{text[:70]}\r\n{text[70:]}\r\n".encode(encoding))
    assert done("join", "paper", "--data-dir", "second")["network"]["name"] == "lab"


def test_an_invited_member_is_listed_and_removed_by_name_while_the_owners_node_is_stopped(
    done: Run, home: Path, tmp_path: Path
) -> None:
    done("new", "lab")
    made = done("invite", "--name", "LAB-PC-7")
    peer = done("join", made["invitation"], "--data-dir", tmp_path / "seven")["peer"]
    admit(home, tmp_path / "seven")
    file = home / "network.toml"
    row = {"peer": peer, "name": "LAB-PC-7", "admitted": True, "how": "invited"}
    row["invitation_key"] = made["key"]
    assert done("members", "list", file)["members"][1:] == [row]
    done("members", "remove", file, "LAB-PC-7")
    assert done("members", "list")["members"][1:] == [{**row, "admitted": False, "how": "listed"}]


def test_an_invitation_is_listed_and_withdrawn_by_name_with_whoever_used_it(
    invoke: Invoke, done: Run, home: Path, tmp_path: Path
) -> None:
    first = done("new", "lab")["key"]
    made = done("invite", "--name", "attic")
    peer = done("join", made["invitation"], "--data-dir", tmp_path / "attic")["peer"]
    assert "invitation  attic (for 1 machine," in invoke("network", "members", "list").stdout
    removed = done("members", "remove", "attic")
    assert removed["changed"] == [{"peer": made["key"], "name": "attic", "admitted": False}]
    assert [one["key"] for one in removed["invitations"]] == [first]
    admit(home, tmp_path / "attic")  # another member had admitted it meanwhile
    assert {one["peer"]: one["admitted"] for one in done("members", "list")["members"]}[
        peer
    ] is False


def test_a_name_that_two_members_share_removes_neither(
    invoke: Invoke, done: Run, home: Path, tmp_path: Path
) -> None:
    done("new", "lab")
    text = done("invite", "--name", "pool", "--uses", 2)["invitation"]
    peers = []
    for folder in (tmp_path / "one", tmp_path / "two"):
        peers.append(done("join", text, "--data-dir", folder)["peer"])
        admit(home, folder)
    refused = invoke("network", "members", "remove", "pool")
    assert (refused.exit_code, [peer in refused.stderr for peer in peers]) == (2, [True, True])
    assert all(one["admitted"] for one in done("members", "list")["members"])
