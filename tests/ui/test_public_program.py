"""Test the program's source, archive and installation command on the public page."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.required import Required
from p2pfleet.node.project.description import source
from p2pfleet.node.project.description.links import parse_link
from p2pfleet.node.project.description.source import Source, named_source, own_origin, parse_source
from p2pfleet.ports.replies.public import Tabs
from p2pfleet.ui.public import archive, server
from p2pfleet.ui.public.archive import own_archive, pack
from p2pfleet.ui.public.command import SYSTEMS, install_command
from p2pfleet.ui.public.content import Figures
from p2pfleet.ui.public.export import export_page
from p2pfleet.ui.public.limits import Rate
from p2pfleet.ui.public.render import render
from tests.support.browser.public_page import (
    NEVER,
    commands,
    connect,
    describe,
    elements,
    git,
    hosted,
    names,
    self_signed,
    served,
)
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, chromium, find_chromium

CHECKOUT = Path(__file__).parents[2]
HASH = "ab" * 32
LINK = f"http://[::1]:8742/a%20b#{HASH[:32]}"
INSTALLER = "import json, sys; print(json.dumps([__name__, __file__, input(), *sys.argv[1:]]))"


# ---- the source ----


@pytest.mark.parametrize(
    ("text", "download"),
    [
        ("https://me:secret@github.com/a/b.git?t=secret", "https://github.com/a/b/archive/HEAD.zip"),
        ("git@github.com:a/b.git", "https://github.com/a/b/archive/HEAD.zip"),
        ("https://github.com/a/b/tree/v1/", "https://github.com/a/b/archive/v1.zip"),
        ("ssh://git@codeberg.org:22/a/b", "https://codeberg.org/a/b/archive/HEAD.zip"),
        ("git+https://gitlab.com/a/b/c.git", "https://gitlab.com/a/b/c/-/archive/HEAD/p2pfleet.zip"),
        (f"https://me@x:secret@a.org/b.zip#sha256={HASH}", "https://a.org/b.zip"),
        ("https://secret@git.a.org/b.git", None),
    ],
)  # fmt: skip
def test_a_source_loses_its_credentials_and_needs_git_only_without_an_archive(text, download):
    found = parse_source(text)
    assert (found.download, "secret" in str(found)) == (download, False)
    assert parse_source(str(found)) == found


@pytest.mark.parametrize(
    "text",
    [
        "/home/secret", "C:\\secret", "secret", "file:///secret.zip", "git@a.org:secret.git",
        "ext::sh -c secret", "https://a:1/secret@a.org/b", "https://a:1#secret@a.org/b",
        "https://a.org/b.zip#sha256=secret", "https://a.org/secret.whl", "http://a/" + "a" * 400,
    ],
)  # fmt: skip
def test_another_source_is_refused_and_not_repeated(text):
    with pytest.raises(P2pfleetError) as refused:
        parse_source(text)
    assert "secret" not in str(refused.value)


@pytest.fixture
def elsewhere(tmp_path, monkeypatch):
    """Let the running copy be one in ``tmp_path``; return a function that finds its origin."""
    monkeypatch.setattr(source, "_CHECKOUT", tmp_path)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / "p2pfleet-1.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    return lambda: str(own_origin.__wrapped__())


@pytest.mark.parametrize(
    ("origin", "offered"),
    [
        ("https://x-access-token:secret@github.com/a/b.git", "https://github.com/a/b.git"),
        ("https://git.a.org/b?private_token=secret", "https://git.a.org/b"),
        *((one, "None") for one in (
            "/srv/git/b", "../b", "me@a.org:b.git", "http://a.org/b", "https://localhost/b",
            "https://10.0.0.7/b", "https://[::1]/b", "https://nas/b", "https://git.lab.internal/b",
        )),
    ],
)  # fmt: skip
def test_a_clones_origin_is_offered_if_strangers_can_use_it(tmp_path, elsewhere, origin, offered):
    git(tmp_path, "init", "-q")
    git(tmp_path, "remote", "add", "origin", origin)
    assert elsewhere() == offered


def test_an_installation_offers_the_origin_that_its_installer_recorded(tmp_path, elsewhere):
    def by_pip(url, **more):
        record = tmp_path / "p2pfleet-1.dist-info" / "direct_url.json"
        record.write_text(json.dumps({"url": url, **more}))
        return elsewhere()

    assert elsewhere() == "None"
    assert by_pip("https://secret@a.org/b.git", vcs_info={}) == "https://a.org/b.git"
    hashed = {"archive_info": {"hashes": {"sha256": HASH}}}
    assert by_pip("http://a.org/b.zip", **hashed) == f"http://a.org/b.zip#sha256={HASH}"
    for url in ("https://a.org/b.zip?signature=secret", "https://a.org/b.whl", "file:///b.zip"):
        assert by_pip(url, **hashed) == "None"
    git(tmp_path, "init", "-q", "my clone")
    git(tmp_path / "my clone", "remote", "add", "origin", "https://a.org/c")
    assert by_pip((tmp_path / "my clone").as_uri(), dir_info={}) == "https://a.org/c"
    (tmp_path / "origin.txt").write_text("https://a.org/d\n")
    assert elsewhere() == "https://a.org/d"


# ---- the archive ----


def test_the_archive_has_every_tracked_file_that_the_wheel_needs():
    """After adding a file to docs/, nodes/ or testnet/, list it in ui/public/archive.txt."""
    tracked = set(git(CHECKOUT, "ls-files", "p2pfleet", "docs", "nodes", "testnet").splitlines())
    content = own_archive().content
    assert {
        one for one in names(content) if one.startswith(("p2p", "docs", "nodes", "test"))
    } == tracked
    assert len(content) < archive.ARCHIVE_MAX_BYTES * 0.75


@pytest.mark.parametrize("kind", ["clone", "installed", "unpacked"])
def test_the_archive_has_no_other_file(tmp_path, monkeypatch, kind):
    data = "p2pfleet/_data/" * (kind == "installed")
    own = ["p2pfleet/a.py", "p2pfleet/ui/public/archive.txt"]
    stray = [
        "p2pfleet/identity.key",
        "p2pfleet/x/node.toml",
        "p2pfleet/.old/a.py",
        "p2pfleet/.a.py",
    ]
    stray += [f"{data}nodes/mine.py", "notes.txt", *["p2pfleet/notes.txt"] * (kind != "unpacked")]
    for name in (*own, f"{data}nodes/a.toml", *stray):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("nodes/a.toml\n")
    (tmp_path / "p2pfleet" / "link.txt").symlink_to(tmp_path / "notes.txt")
    if kind == "clone":
        git(tmp_path, "init", "-q")
        git(tmp_path, "add", *own)
    elif kind == "installed":
        (tmp_path / "p2pfleet-1.dist-info").mkdir()
        recorded = "".join(f"{name},,\n" for name in (*own, *stray[:-1]) if "/." not in name)
        (tmp_path / "p2pfleet-1.dist-info" / "RECORD").write_text(recorded)
    packed = pack(tmp_path / "p2pfleet")
    assert names(packed.content) == {*own, "nodes/a.toml"}
    os.utime(tmp_path / own[0], (10**9, 10**9))
    assert pack(tmp_path / "p2pfleet") == packed
    monkeypatch.setattr(archive, "ARCHIVE_MAX_BYTES", len(packed.content) - 1)
    with pytest.raises(P2pfleetError, match="exceeds"):
        pack(tmp_path / "p2pfleet")


def test_the_page_carries_the_program_until_the_owner_names_a_source(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfleet.ui.public.app.REFRESH_S", 0)
    named_source(tmp_path).save("page")
    with served(tmp_path) as client:
        page, content = client.get("/").text, client.get("/birds/p2pfleet.zip").content
        assert "trusting this project" in page
        assert tuple(commands(page)) == (*SYSTEMS, "Car")
        assert commands(page)["Car"] == commands(page)["Linux"] + ' --profile "vehicle"'
        for command in commands(page).values():
            assert "'https://example.org/birds/p2pfleet.zip'" in command
            assert hashlib.sha256(content).hexdigest() in command
            assert "--origin" not in command, "a member's own page must not depend on this one"

        named_source(tmp_path).save("https://a.org/b.git")
        wait_until("the source", lambda: 'href="https://a.org/b.git"' in client.get("/").text)
        assert client.get("/p2pfleet.zip").status_code == 404
        (tmp_path / "source.json").write_text("{")
        wait_until("a page without it", lambda: "cannot offer it" in client.get("/").text)
        assert client.get("/project.json").status_code == 200


@pytest.mark.parametrize(
    ("page", "source", "offered"),
    [
        *((page, source, False)
          for page in ("http://papers.example.org:8742", "http://192.168.1.2:8742")
          for source in ("page", f"http://a.org/b.zip#sha256={HASH}", "http://127.0.0.1/b.zip")),
        ("http://papers.example.org:8742", "https://a.org/b.git", True),
        ("http://127.0.0.1:8742", "page", True),
        ("https://papers.example.org", "page", True),
        ("https://papers.example.org", f"http://a.org/b.zip#sha256={HASH}", True),
        ("https://papers.example.org", "http://a.org/b.git", False),
    ],
)  # fmt: skip
def test_no_page_leads_to_a_program_that_the_network_can_change(tmp_path, page, source, offered):
    describe(tmp_path, page=page)
    named_source(tmp_path).save(source)
    export_page(tmp_path, tmp_path / "www")
    html = (tmp_path / "www" / "index.html").read_text("utf-8")
    assert (bool(commands(html)), "without HTTPS" in html) == (offered, not offered)
    assert offered or not re.search(r"http://\S*\.(zip|git)|href=\"p2pfleet.zip", html)
    assert (tmp_path / "www" / "p2pfleet.zip").exists() == (source == "page"), "for upgrades"


def test_the_page_names_the_systems_that_do_not_work(tmp_path):
    named_source(tmp_path).save("page")
    with served(tmp_path) as client:
        parts = dict(re.findall(r'(?s)data-system="(\w+)"(.*?)<pre', client.get("/").text))
    needs = {"Linux": ["musl"], "macOS": ["Intel Macs"], "Windows": ["on ARM", "Visual C++"]}
    assert [word for one, words in needs.items() for word in words if word not in parts[one]] == []


def test_downloads_have_their_own_rate_and_time(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "OWN_DOWNLOADS", Rate(NEVER, 1))
    monkeypatch.setattr(server, "ALL_DOWNLOADS", Rate(NEVER, 2))
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 1)
    large = archive.Archive(bytes(32 * 2**20), HASH)  # more than the sockets' buffers
    monkeypatch.setattr("p2pfleet.ui.public.app.program_of", lambda _: large)
    with served(tmp_path) as client, connect(client) as slow:
        slow.sendall(b"GET /p2pfleet.zip HTTP/1.0\r\nX-Forwarded-For: 10.0.0.1\r\n\r\n")
        assert slow.recv(12).endswith(b"200")

        def status(address, path="/p2pfleet.zip", method="GET"):
            return client.request(method, path, headers={"X-Forwarded-For": address}).status_code

        assert [status(f"10.0.0.{n}") for n in (1, 2, 3)] == [429, 200, 429]
        assert (status("10.0.0.1", "/"), status("10.0.0.1", method="HEAD")) == (200, 200)
        with slow.makefile("rb") as rest:
            assert len(rest.read().partition(b"\r\n\r\n")[2]) == len(large.content)


def test_an_export_carries_the_program_and_spares_another_file_of_that_name(tmp_path):
    describe(tmp_path)
    named_source(tmp_path).save("page")
    for _ in range(2):
        export_page(tmp_path, tmp_path / "www", "https://mirror.example.org")
    file = tmp_path / "www" / "p2pfleet.zip"
    command = commands((tmp_path / "www" / "index.html").read_text("utf-8"))["Linux"]
    assert "'https://mirror.example.org/p2pfleet.zip'" in command
    assert hashlib.sha256(file.read_bytes()).hexdigest() in command
    file.write_text("mine")
    with pytest.raises(P2pfleetError, match="not an earlier export"):
        export_page(tmp_path, tmp_path / "www")
    named_source(tmp_path).save("https://mirror.example.org/p2pfleet.zip")
    export_page(tmp_path, tmp_path / "www")
    assert file.read_text() == "mine"


# ---- the command ----


@pytest.fixture
def typed(tmp_path):
    """Run a command in a shell, with an answer on its input. ``py`` is this Python."""
    for name in ("bin", "scratch", "www/tree"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("py", "python3"):
        (tmp_path / "bin" / name).symlink_to(sys.executable)
    (tmp_path / "www" / "tree" / "install.py").write_text(INSTALLER)
    (tmp_path / "hashlib.py").write_text("raise SystemExit('imported from the working folder')")
    path = f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}"
    variables = os.environ | {"PATH": path, "TMPDIR": str(tmp_path / "scratch"), "no_proxy": "*"}

    def run(command):
        done = subprocess.run(
            [os.environ.get("TEST_SHELL", "sh"), "-c", command], input="yes\n", env=variables,
            cwd=tmp_path, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert not list((tmp_path / "scratch").glob("tmp*"))
        return done

    return run


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("kind", ["zip", "gztar"])
def test_the_command_runs_the_installer_unless_the_archive_was_changed(
    tmp_path, typed, system, kind
):
    www = tmp_path / "www"
    file = Path(shutil.make_archive(str(www / "a'\"$(x)`y`!;&\u2019b"), kind, www, "tree"))
    with hosted(www) as url:
        named = parse_source(f"{url}/{file.name}#{hashlib.sha256(file.read_bytes()).hexdigest()}")
        command = install_command(system, named, LINK, origin=True)
        assert not re.search(r"[$`\\!]|[^ -~]", command)
        name, _, *given = json.loads(typed(command).stdout)
        assert [name, *given] == ["__main__", "yes", "--origin", str(named), "--join", LINK]

        file.write_bytes(file.read_bytes() + b"\0")
        refused = typed(command)
        assert (refused.returncode, refused.stdout) == (1, "")
        assert "Refused" in refused.stderr
        file.unlink()
        absent = typed(command).stderr
        assert ("404" in absent, "Traceback" in absent) == (True, False)


def test_the_command_clones_a_repository(tmp_path, typed):
    tree = tmp_path / "www" / "tree"
    for step in ("init -q", "add .", "commit -qm a", "update-server-info"):
        git(tree, *step.split())
    with hosted(tree / ".git") as url:
        done = typed(install_command("Linux", parse_source(url), None, origin=False))
    assert json.loads(done.stdout)[2:] == ["yes", "--page", url]


@pytest.mark.parametrize("system", ["Linux", "macOS"])
@pytest.mark.parametrize("file", ["b.zip", "tree/.git"])
def test_the_command_follows_no_redirect_to_plain_http(tmp_path, typed, system, file):
    www, (chain, key) = tmp_path / "www", self_signed(tmp_path)
    shutil.make_archive(str(www / "b"), "zip", www, "tree")
    for step in ("init -q", "add .", "commit -qm a", "update-server-info"):
        git(www / "tree", *step.split())
    trust = f"SSL_CERT_FILE={chain} CURL_CA_BUNDLE={chain} GIT_SSL_CAINFO={chain}"

    class Redirect(SimpleHTTPRequestHandler):
        def do_GET(self):
            self.send_response(302)
            self.send_header("Location", plain + self.path)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with hosted(www) as plain, HTTPServer(("127.0.0.1", 0), Redirect) as secure:
        (tls := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(chain, key)
        secure.socket = tls.wrap_socket(secure.socket, server_side=True)
        Thread(target=secure.handle_request, daemon=True).start()
        named = Source(f"https://127.0.0.1:{secure.server_port}/{file}")
        done = typed(f"{trust} {install_command(system, named, None, origin=False)}")
    assert (done.returncode, done.stdout) == (1, "")
    assert re.search(r"unknown url type: http\b|Protocol \W*http\b", done.stderr)


def test_no_command_is_made_of_an_unchecked_address():
    with pytest.raises(ValueError, match="shell"):
        install_command("Linux", Source("https://a.org/b.zip"), "https://a.org/$(x)", origin=False)


def test_a_closed_projects_command_only_installs(tmp_path):
    page = render(describe(tmp_path, closed=True), None, 0, live=True, program=own_archive())
    assert ["--join" in one for one in commands(page.decode()).values()] == [False] * 3


def test_the_page_names_its_own_program_and_says_if_that_is_too_old(tmp_path):
    def says(required, program):
        project, figures = describe(tmp_path, required=required), Figures(0, (), None, Tabs(0, 1))
        page = render(project, figures, 0, live=True, program=program).decode()
        return [
            one in page for one in (own_archive().build, "program is older", "tabs get no work")
        ]

    assert says(Required("0.1.0"), own_archive()) == [True, False, False]
    assert says(Required("99.0.0"), own_archive()) == [True, True, True]
    assert says(Required("99.0.0"), Source("https://a.org/b.zip")) == [False, False, True]


# ---- addresses ----


def test_every_anchor_of_the_page_is_a_link_without_a_fingerprint(tmp_path):
    page = render(describe(tmp_path), Figures(0, (), None), 0, live=True).decode()
    anchors = [attributes["id"] for _, attributes in elements(page) if "id" in attributes]
    assert "join" in anchors
    assert {parse_link(f"https://a.org/#{one}").fingerprint for one in anchors} == {""}


@pytest.mark.skipif(find_chromium() is None, reason=MISSING)
def test_a_browser_shows_the_command_for_its_system_and_address(tmp_path):
    named_source(tmp_path).save("page")
    with served(tmp_path) as client, chromium() as browser:
        fingerprint, url = describe(tmp_path).fingerprint, f"http://b.test:{client.base_url.port}"
        for agent, system in (("Windows NT 10.0", "Windows"), ("Intel Mac OS X 10_15", "macOS")):
            page = browser.new_page(user_agent=f"Mozilla/5.0 ({agent})")
            page.goto(f"{url}/birds/index.html?from=mail#join")
            (shown,) = page.locator("details pre:visible").all_text_contents()
            described = commands(client.get("/").text)[system]
            joined = described.replace("https://example.org/birds#", f"{url}/birds#")
            assert shown == joined != described, "the program does not follow to plain HTTP"
            page.wait_for_url(f"{url}/birds/index.html?from=mail#{fingerprint}")

        in_view = page.inner_text("main")
        for words in (
            "trusting this project",
            "background",
            "p2pfleet upgrade",
            "p2pfleet uninstall",
        ):
            assert words in in_view
        assert not re.search("MiB|there may be more|SHA-256", in_view)
        assert page.locator("[data-live] details").count() == 0, "an update would close them"
        page.get_by_text("What it can compute").click()
        assert page.locator("#abilities").is_visible()

        page.goto(f"{url}/#{HASH[:32]}")
        page.evaluate("location.hash = 'join'")
        page.wait_for_url(f"{url}/#{HASH[:32]}")

        plain = browser.new_page(java_script_enabled=False)
        plain.goto(url)
        plain.get_by_text("Windows", exact=True).click()
        assert plain.locator("details pre:visible").last.text_content().startswith("py ")
