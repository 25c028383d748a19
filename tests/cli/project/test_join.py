"""``join``: links, signatures, pins and consent, against a web server on loopback."""

from __future__ import annotations

import datetime
import gzip
import ipaddress
import json
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pfleet.cli.main import cli
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project.description import (
    MAX_DOCUMENT_BYTES,
    links,
    page_fetch,
    read_project,
)
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.project.joining.agreement import may_start
from tests.cli.conftest import Invoke, document
from tests.support.cli.projects import Site, reply, serving, site

__all__ = ["site"]

DIGITS = "0123456789abcdef" * 2


@pytest.fixture(autouse=True)
def started(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The configurations of the nodes that would have run. A real one listens on all addresses."""
    found: list[Any] = []
    monkeypatch.setattr("p2pfleet.cli.node.run.run_node", lambda _, one, **__: found.append(one))
    return found


@pytest.fixture
def remote(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loopback counts as somebody else's machine."""
    monkeypatch.setattr(page_fetch, "is_local", lambda _: False)
    monkeypatch.setattr("p2pfleet.system.internet.web.is_local", lambda _: False)
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture
def answering(home: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    monkeypatch.setattr("p2pfleet.cli.project.join.can_ask", lambda _: True)
    monkeypatch.setattr("p2pfleet.cli.project.join.ask_profile", lambda _: "volunteer")
    monkeypatch.setattr("p2pfleet.cli.project.join.offer_service", lambda *_: False)
    return lambda answers, *args: CliRunner().invoke(cli, ["join", *args], input=answers)


def files(folder: Path) -> dict[Path, bytes]:
    return {one: one.read_bytes() for one in folder.rglob("*") if one.is_file()}


@pytest.mark.parametrize(
    "text",
    [
        f"https://a.org/b#{DIGITS}",
        f" <https://a.org/b/#{DIGITS}>.\r\n",
        f"\u201cHTTPS://A.org:443/b/index.html#{DIGITS.upper()}\u201d",
        f"a.org/b/project.json?utm_source=mail#{DIGITS}",
        f"[Birds](https://a.org/b#{DIGITS})",
        f"\u200bhttps://a.org/b%23{DIGITS[:9]}\n{DIGITS[9:]}\u00a0",
        f"https://a.org/b\\#{DIGITS}",
        f"a.org/b/keys.json?from=https://c.org/%23d#{DIGITS}:~:text=birds",
    ],
)
def test_a_link_is_read_as_it_was_pasted(text: str) -> None:
    assert links.parse_link(text) == links.Link("https://a.org/b", DIGITS)


@pytest.mark.parametrize(
    "text",
    ["", "ftp://a.org", "https://a.org@b.org", "https://a.org:x", "a b", f"a.org#{DIGITS[:31]}"],
)
def test_a_doubtful_link_or_a_short_fingerprint_is_refused(text: str) -> None:
    with pytest.raises(P2pfleetError):
        links.parse_link(text)


@pytest.mark.parametrize("damaged", ["abcdef", "abc1z", f"{DIGITS[:31]}z", f"join{DIGITS}"])
def test_a_damaged_fingerprint_is_no_anchor(damaged: str) -> None:
    with pytest.raises(P2pfleetError, match="not a fingerprint"):
        links.parse_link(f"https://a.org/#{damaged}")


@pytest.mark.parametrize("end", ["/#join", "/index.html?a=b#jobs", "/tab/", "/tab/index.html?a=1"])
def test_each_address_in_a_browsers_bar_is_a_link_with_the_same_checks(
    invoke: Invoke, site: Site, end: str
) -> None:
    site.publish(page="https://described.example.org")
    shown = site.url.removeprefix("http://") + end
    whole = invoke("join", f"{shown.partition('#')[0]}#{DIGITS}", "--agree")
    assert "not signed with the key" in whole.stderr
    assert invoke("join", shown, "--agree").exit_code == 0
    site.publish(key=2)
    for link in (site.url, shown):
        assert "has changed" in invoke("join", link, "--agree").stderr


@pytest.mark.usefixtures("remote")
def test_a_guessed_scheme_or_an_anchor_does_not_protect_plain_http(
    invoke: Invoke, site: Site
) -> None:
    site.publish()
    for link in (f"{site.url}/#join", site.url.removeprefix("http://")):
        assert "without a fingerprint" in invoke("join", link, "--agree").stderr
    assert "SSL" in invoke("join", site.url.replace("http", "https"), "--agree").stderr


def test_join_sets_the_machine_up_and_can_be_repeated(
    invoke: Invoke, home: Path, site: Site
) -> None:
    project = site.publish(purpose="Which birds?", contact="b@example.org", memory_mb=300)
    result = invoke("join", project.link, "--agree", "--name", 'Ann "<b>"', "--share", 3, "--json")
    assert result.exit_code == 0, result.output
    assert all(word in result.stderr for word in ("Which birds?", "b@example.org", "300 MiB"))
    assert (document(result)["share"], document(result)["next"]) == (3, "p2pfleet run")
    config = load_config(None, data_dir=home)
    assert (config.network, config.display_name) == (project.network, 'Ann "<b>"')
    assert may_start(config)
    assert read_project(home) == project
    before = files(home)
    assert invoke("join", project.link).exit_code == 0
    assert files(home) == before


def test_a_repeated_join_takes_newer_addresses(invoke: Invoke, home: Path, site: Site) -> None:
    invoke("join", site.publish().link, "--agree")
    assert invoke("join", site.publish(addresses=("/dnsaddr/a.invalid",)).link).exit_code == 0
    assert load_config(None, data_dir=home).bootstrap == ("/dnsaddr/a.invalid",)


def test_nothing_is_written_without_a_yes(invoke: Invoke, home: Path, site: Site) -> None:
    result = invoke("join", site.publish().link)
    assert (result.exit_code, "--agree" in result.stderr, home.exists()) == (2, True, False)


def test_each_project_needs_its_own_yes(
    answering: Any, home: Path, tmp_path: Path, site: Site
) -> None:
    link = site.publish().link
    assert (answering("n\n", link).exit_code, home.exists()) == (1, False)
    assert answering("y\nn\n", link).exit_code == 0
    assert may_start(load_config(None, data_dir=home))
    before = files(home)
    with serving(tmp_path / "second") as second:
        link = second.publish(key=2).link
        assert (answering("\n", link).exit_code, files(home)) == (1, before)
        assert answering("y\nn\n", link).exit_code == 0
    assert len(project_folders(home)) == 2


def test_agree_does_not_undo_a_withdrawal(invoke: Invoke, home: Path, site: Site) -> None:
    invoke("join", link := site.publish().link, "--agree")
    invoke("agreement", "withdraw")
    again = invoke("join", link, "--agree")
    assert ("withdrawn" in again.stderr, "agreement accept" in again.stdout) == (True, True)
    assert not may_start(load_config(None, data_dir=home))


def test_the_node_is_started_after_a_yes(
    answering: Any, home: Path, site: Site, started: list[Any]
) -> None:
    assert answering("y\n\n", site.publish().link).exit_code == 0
    assert [config.data_dir for config in started] == [home]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"Bird calls", b"Coin mining"),
        (b"tcp/9", b"tcp/8"),
        (b'"puzzle_bits": 0', b'"puzzle_bits": 1'),
    ],
)
def test_a_changed_description_is_refused(
    invoke: Invoke, home: Path, site: Site, old: bytes, new: bytes
) -> None:
    site.publish()
    site.body = site.body.replace(old, new)
    assert (invoke("join", site.url, "--agree").exit_code, home.exists()) == (3, False)


def test_another_key_than_the_links_is_refused(invoke: Invoke, home: Path, site: Site) -> None:
    link = site.publish().link
    site.publish(key=2)
    assert (invoke("join", link, "--agree").exit_code, home.exists()) == (3, False)


def test_a_later_change_of_key_is_refused_until_the_machine_leaves(
    invoke: Invoke, home: Path, site: Site
) -> None:
    first = site.publish()
    invoke("join", site.url, "--agree")
    second, before = site.publish(key=2), files(home)
    for link in (site.url, site.url + "/", second.link):
        result = invoke("join", link, "--agree")
        assert (result.exit_code, files(home)) == (3, before)
    assert f"p2pfleet leave {first.fingerprint[:8]}" in result.stderr
    assert invoke("leave", first.fingerprint[:8]).exit_code == 0
    assert invoke("join", second.link, "--agree").exit_code == 0
    assert read_project(home) == second


def test_an_older_description_is_refused_and_not_used_after_leaving(
    invoke: Invoke, home: Path, site: Site
) -> None:
    old, new = site.publish(name="Old"), site.publish(name="New")
    invoke("join", new.link, "--agree")
    site.body = old.document
    assert (invoke("join", new.link, "--agree").exit_code, read_project(home)) == (3, new)
    invoke("leave")
    assert document(invoke("join", new.link, "--agree", "--json"))["project"]["name"] == "New"
    assert read_project(home) == new


def _endless(request: Any) -> None:
    reply(request)
    while True:
        request.wfile.write(b" " * 4096)


@pytest.mark.parametrize(
    "answer",
    [
        _endless,
        lambda request: reply(request, Content_Length=str(2**40)),
        lambda request: reply(request, gzip.compress(bytes(2**24)), Content_Encoding="gzip"),
    ],
)
def test_a_document_beyond_the_limit_is_refused(invoke: Invoke, site: Site, answer: Any) -> None:
    site.answer = answer
    result = invoke("join", site.url, "--agree")
    assert (result.exit_code, "limit of 64 KiB" in result.stderr) == (1, True)


def test_a_slow_page_is_given_up(invoke: Invoke, site: Site, monkeypatch: Any) -> None:
    def drip(request: Any) -> None:
        reply(request)
        while not threading.Event().wait(0.01):
            request.wfile.write(b" ")

    monkeypatch.setattr(page_fetch, "FETCH_S", 0.3)
    site.answer = drip
    assert "did not arrive" in invoke("join", site.url, "--agree").stderr


def test_a_compressed_document_is_read(invoke: Invoke, site: Site) -> None:
    link = site.publish().link
    site.answer = lambda request: reply(request, gzip.compress(site.body), Content_Encoding="gzip")
    assert invoke("join", link, "--agree").exit_code == 0


@pytest.mark.parametrize("body", [b"", b"<html>\x1b[2J", b"[" * 60_000, b'{"format": "\xff"}'])
def test_a_page_without_a_project_is_explained(invoke: Invoke, site: Site, body: bytes) -> None:
    site.body = body
    assert "no valid p2pfleet project" in invoke("join", site.url).stderr
    assert "no p2pfleet project at this link" in invoke("join", site.url + "/other").stderr


@pytest.mark.usefixtures("remote")
def test_plain_http_needs_a_fingerprint_or_a_pin(invoke: Invoke, home: Path, site: Site) -> None:
    link = site.publish().link
    assert (invoke("join", site.url, "--agree").exit_code, home.exists()) == (3, False)
    assert invoke("join", link, "--agree").exit_code == 0
    assert invoke("join", site.url).exit_code == 0


@pytest.mark.usefixtures("remote")
def test_a_terminal_is_asked_about_plain_http(answering: Any, home: Path, site: Site) -> None:
    site.publish()
    assert (answering("\n", site.url, "--agree").exit_code, home.exists()) == (1, False)
    assert answering("y\nn\n", site.url, "--agree").exit_code == 0


def certificate(file: Path) -> ssl.SSLContext:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=test"), datetime.timedelta(1)
    host = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    built = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    pem = serialization.Encoding.PEM
    file.write_bytes(
        built.add_extension(host, False).sign(key, hashes.SHA256()).public_bytes(pem)
        + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    return context


@pytest.mark.usefixtures("remote")
def test_https_is_verified_and_never_left(
    invoke: Invoke, tmp_path: Path, site: Site, monkeypatch: Any
) -> None:
    with serving(tmp_path / "tls", certificate(tmp_path / "tls.pem")) as secure:
        site.body = secure.publish().document
        assert "SSL_CERT_FILE" in invoke("join", secure.url, "--agree").stderr
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "tls.pem"))
        secure.answer = lambda one: reply(one, status=302, Location=f"{site.url}/project.json")
        assert "not https" in invoke("join", secure.url, "--agree").stderr
        secure.answer = lambda one: reply(one, status=302, Location="/again")
        assert "redirects more than" in invoke("join", secure.url, "--agree").stderr
        secure.answer = None
        # Whoever can change the first answer chooses where it leads.
        site.answer = lambda one: reply(one, status=301, Location=f"{secure.url}/project.json")
        assert invoke("join", site.url, "--agree").exit_code == 3
        assert invoke("join", secure.url, "--agree").exit_code == 0


def test_a_saved_document_works_however_it_was_formatted(
    invoke: Invoke, tmp_path: Path, site: Site
) -> None:
    project, file = site.publish(name="Vögel"), tmp_path / "project (1).json"
    file.write_text(json.dumps(json.loads(site.body), sort_keys=True), encoding="utf-8-sig")
    assert invoke("join", f"{file}#{DIGITS}", "--agree").exit_code == 3
    assert invoke("join", f"{file}#{project.fingerprint}", "--agree").exit_code == 0
    file.write_bytes(site.body + b" " * MAX_DOCUMENT_BYTES)
    assert "limit of 64 KiB" in invoke("join", file).stderr
    assert "there is no file" in invoke("join", "project.json").stderr


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize(
    ("terms", "word"),
    [
        ({"closed": True}, "invitation"),
        ({"testnet": True}, "test network"),
        ({"puzzle_bits": 27}, "puzzle"),
    ],
)
def test_some_networks_cannot_be_joined_by_link(
    invoke: Invoke, home: Path, site: Site, terms: Any, word: str
) -> None:
    result = invoke("join", site.publish(terms=terms).link, "--agree")
    assert (result.exit_code, word in result.stderr, home.exists()) == (2, True, False)


def test_join_takes_an_invitation_beside_a_project(
    invoke: Invoke, home: Path, tmp_path: Path, site: Site
) -> None:
    owner, paper = ("--data-dir", tmp_path / "owner"), tmp_path / "invitation.txt"
    invoke("network", "create", "lab.toml", "--name", "lab", "--closed", *owner)
    assert invoke("network", "invite", "lab.toml", "--output", paper, *owner).exit_code == 0
    invoke("join", site.publish().link, "--agree")
    assert invoke("join", paper).exit_code == 2
    for given in (paper, paper.read_text()):
        folder = Path(document(invoke("join", given, "--agree", "--json"))["folder"])
        assert project_folders(home) == [home, folder]
        assert (folder / "admission").exists()


def test_without_a_project_the_commands_name_join(invoke: Invoke) -> None:
    for args in (["run"], ["init", "--network", "https://a.org"], ["project", "show"], ["init"]):
        assert "p2pfleet join LINK" in invoke(*args).stderr
