"""``project new``, ``update`` and ``show``. No router is asked: UPnP is off."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.model.network import plain_name
from p2pfleet.core.model.puzzle import fits
from p2pfleet.node.project.description import read_project, source
from p2pfleet.runtime.crypto.signing import Signer
from tests.cli.conftest import Invoke, document
from tests.support.cli.projects import ABOUT, NEW, TEXTS, quick

__all__ = ["quick"]


def test_new_sets_up_an_owner_that_can_run_in_its_own_network(invoke: Invoke, home: Path) -> None:
    made = document(invoke(*NEW, "--host", "Birds.example.org"))
    config, project = load_config(None, data_dir=home), read_project(home)
    assert project is not None
    assert fits(config.network.terms, parse_peer(made["peer"]))
    name = plain_name(config.network.parameters.name)
    assert (name, config.network.bootstrap) == ("bird-calls", ())
    assert made["publishers"] == [made["owner"]] == [made["peer"]]
    port = config.listen[0].split("/")[4]
    assert made["addresses"] == [f"/dns/birds.example.org/tcp/{port}/p2p/{made['peer']}"]
    page = f"http://birds.example.org:{config.page.port}"
    assert made["link"] == f"{page}#{config.network.id.hex()[:32]}" == project.link
    assert document(invoke("project", "show", "--json"))["purpose"] == ABOUT
    again = invoke(*NEW)
    assert (again.exit_code, "project update" in again.stderr) == (2, True)
    assert read_project(home) == project


def test_the_source_is_kept_without_credentials_until_it_is_changed(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "own_origin", lambda: source.Source("https://a.org/origin"))
    made = invoke(*NEW, "--source", "https://me:secret@a.org/b.git?token=secret")
    assert document(made)["source"] == "https://a.org/b.git"
    assert "secret" not in made.output + (home / "source.json").read_text()
    for given, expected in (
        (("--name", "Birds"), "https://a.org/b.git"),
        (("--source", "page"), "page"),
        (("--source", ""), "https://a.org/origin"),
    ):
        assert document(invoke("project", "update", *given, "--json"))["source"] == expected


def test_a_closed_projects_document_holds_no_swarm_key(invoke: Invoke, home: Path) -> None:
    assert document(invoke(*NEW, "--closed"))["closed"]
    key = load_config(None, data_dir=home).network.swarm_key
    assert key is not None
    assert key.hex() not in (home / "project.json").read_text()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_about_is_read_as_editors_save_it(invoke: Invoke, encoding: str, end: str) -> None:
    Path("about.md").write_bytes(f"\n{ABOUT} \n\n".replace("\n", end).encode(encoding))
    assert document(invoke(*NEW))["purpose"] == ABOUT


@pytest.mark.parametrize(
    ("about", "args", "word"),
    [
        (b" \n", (), "empty"),
        (b"a" * 4001, (), "4,000"),
        (b"PK\x03\x04", (), "plain text"),
        (b"{\\rtf1 birds}", (), "plain text"),
        (b"a", ("--contact", "\x1b[2J"), "control"),
        (b"a", ("--contact", "a" * 201), "200"),
        (b"a", ("--host", "https://a.org"), "host name"),
        (b"a", ("--page", "javascript:a"), "not a link"),
        (b"a", ("--page", "https://a.org/?p=1"), "query"),
        (b"a", ("--source", "/home/me/p2pfleet"), "web address"),
        (b"a", ("--publisher", "a"), "join first"),
    ],
)
def test_bad_input_leaves_nothing(
    invoke: Invoke, home: Path, about: bytes, args: Any, word: str
) -> None:
    Path("about.md").write_bytes(about)
    result = invoke(*NEW, *args)
    assert (result.exit_code, word in result.stderr, home.exists()) == (2, True, False)


def test_update_changes_only_what_is_given(invoke: Invoke, home: Path) -> None:
    made = document(invoke(*NEW, "--host", "a.example.org"))
    terms = load_config(None, data_dir=home).network.terms
    keys = [Signer(number.to_bytes(32, "big")).peer for number in range(5000)]
    fitting, unfit = (
        peer_text(next(k for k in keys if fits(terms, k) is one)) for one in (True, False)
    )
    assert invoke("project", "update", "--publisher", unfit).exit_code == 2
    assert invoke("project", "update", "--remove-publisher", made["peer"]).exit_code == 2
    args = ("--publisher", fitting, "--memory-mb", 64, "--address", "/dnsaddr/a.org", "--json")
    after = document(invoke("project", "update", *args))
    changed = {key for key in after if after[key] != made[key]} - {"issued_ms"}
    assert changed == {"publishers", "memory_mb", "addresses", "sequence"}
    after = document(invoke("project", "update", "--host", "b.example.org", "--json"))
    assert after["addresses"] == [made["addresses"][0].replace("/a.", "/b."), "/dnsaddr/a.org"]
    assert after["link"] == made["link"].replace("/a.", "/b.")
    assert load_config(None, data_dir=home).announce[0].startswith("/dns/b.")


@pytest.mark.parametrize(("host", "warned"), [("11.0.0.1", True), ("a.example.org", False)])
def test_a_link_with_a_bare_address_gets_a_warning(invoke: Invoke, host: str, warned: bool) -> None:
    result = invoke(*NEW, "--host", host)
    assert (result.exit_code, "cannot follow" in result.stderr) == (0, warned)
    assert "/p2pfleet/0" not in invoke("project", "show").stdout


def test_only_the_owner_describes_an_existing_network(invoke: Invoke, home: Path) -> None:
    invoke(
        "network",
        "create",
        "n.toml",
        "--name",
        "lab",
        "--owned",
        "--puzzle-bits",
        2,
        "--data-dir",
        "key",
    )
    invoke("init", "--network", "n.toml", "--profile", "publisher")
    before = (home / "node.toml").read_bytes()
    assert "belongs to" in invoke("project", "update", *TEXTS).stderr
    assert "--about" in invoke("project", "update", "--key-dir", "key").stderr
    assert (home / "node.toml").read_bytes() == before
    made = document(invoke("project", "update", *TEXTS, "--key-dir", "key", "--json"))
    assert made["name"] == "lab"
    assert made["publishers"] != [made["owner"]]
    config = load_config(None, data_dir=home)
    assert made["page"].endswith(f":{config.page.port}")
    assert not config.listen[0].endswith("/0")
