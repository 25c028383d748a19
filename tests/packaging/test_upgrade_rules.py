"""Sources, consent and data in ``upgrade``, ``uninstall`` and the installer. Nothing is built."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import threading
import zipfile
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfleet import __version__
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.installation import uninstall, upgrade
from p2pfleet.cli.main import cli
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.installation import environment, installer, saved_data
from p2pfleet.installation.build import build_id, build_of, change_between
from p2pfleet.installation.files import locked
from p2pfleet.installation.layout import Installation
from p2pfleet.installation.tools import Failure
from p2pfleet.node.project.description.source import parse_source
from p2pfleet.ui.public.command import install_command
from p2pfleet.upgrade import download, running
from tests.cli.fake_node import serving
from tests.support.browser.public_page import git, hosted

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it gives files to another user")


def tree(folder: Path, version: str) -> Path:
    for name, text in {
        "install.py": "print('installing')",
        "p2pfleet/__init__.py": f'__version__ = "{version}"',
        "p2pfleet/installation/__init__.py": "",
        "p2pfleet/ui/public/archive.txt": "install.py",
    }.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def archive(www: Path, version: str, kind: str = "zip") -> Path:
    tree(www / "tree", version)
    return Path(shutil.make_archive(str(www / "p2pfleet"), kind, www, "tree"))


@pytest.fixture
def ours(tmp_path, monkeypatch):
    """An installation of 0.5.9. ``offers`` are what ``upgrade`` would have installed."""
    found = Installation(tmp_path / "prefix")
    tree(found.folder("1") / "lib/python3/site-packages", "0.5.9")
    found.pointer.write_text("1")
    found.marker.touch()
    found.offers = []
    found.record = lambda source: (found.folder("1") / "source.txt").write_text(str(source))
    monkeypatch.setattr(running, "own_installation", lambda: found)
    monkeypatch.setattr(running, "processes", lambda _: [])
    monkeypatch.setattr(
        upgrade, "_install", lambda *given: found.offers.append(given[3]["version"])
    )
    monkeypatch.delenv("P2PFLEET_DATA_DIR", raising=False)
    for name in ("CACHE", "CONFIG", "DATA", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))
    monkeypatch.chdir(tmp_path)
    return found


def fleet(*arguments, code=0):
    result = CliRunner().invoke(cli, [*map(str, arguments), "--json"])
    assert result.exit_code == code, result.output
    return result.stderr if code else json.loads(result.stdout)


@contextmanager
def server(answer):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, location, body = answer(self)
            self.send_response(status)
            self.send_header("Location", location)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{web.server_port}"
        finally:
            web.shutdown()


def test_a_wheel_has_its_clones_build_id_until_code_or_a_pin_changes(wheel, tmp_path):
    zipfile.ZipFile(wheel).extractall(tmp_path)
    seen = [build_of(package := tmp_path / "p2pfleet")]
    for name in ("ui/static/app.js", "_data/requirements/release.txt"):
        (package / name).write_text("")
        seen.append(build_of(package))
    assert (seen[0], len(set(seen))) == (build_id(), 3)
    assert build_id() in CliRunner().invoke(cli, ["--version"]).stdout


def test_a_node_of_another_build_gets_no_job_command(tmp_path):
    with serving(tmp_path) as node:
        node.answers["ping"] = lambda _: {"pid": 1, "version": __version__, "build": "0" * 12}
        with pytest.raises(P2pfleetError, match=f"000000000000.*{build_id()}"):
            ControlClient(tmp_path).call("jobs")


def test_versions_are_ordered_as_numbers():
    order = [{"version": one} for one in ("0.9.0", "0.10.0.dev0", "0.10.0rc1", "0.10.0", "1.0.0")]
    assert set(map(change_between, order, order[1:], strict=False)) == {"newer"}
    assert set(map(change_between, order[1:], order, strict=False)) == {"older"}


def test_each_kind_of_source_offers_the_same_build(ours, tmp_path):
    www = tmp_path / "www"
    files = [archive(www, "1.0.0", kind) for kind in ("zip", "gztar")]
    for step in ("init -q", "add .", "commit -qm a"):
        git(www / "tree", *step.split())
    with hosted(www) as url:
        sources = [
            *files,
            "www/tree",
            (www / "tree").as_uri(),
            f"{url}/#key",
            f"{url}/p2pfleet.zip",
        ]
        found = [fleet("upgrade", "--check", "--yes", "--source", one) for one in sources]
    assert {one["offered"]["build"] for one in found} == {build_of(www / "tree/p2pfleet")}
    assert ({one["change"] for one in found}, ours.offers) == ({"newer"}, [])
    assert found[-1]["digest"] == hashlib.sha256(files[0].read_bytes()).hexdigest()


def test_only_what_was_shown_and_agreed_to_is_installed(ours, tmp_path, monkeypatch):
    ours.record(tree(tmp_path / "source", "1.0.0"))
    shown = fleet("upgrade", "--check")["digest"]
    assert "--yes" in fleet("upgrade", code=2)
    (tmp_path / "source/install.py").write_text("something_else()")
    assert "digest" in fleet("upgrade", "--yes", "--expect", shown, code=1)
    monkeypatch.setattr(upgrade, "can_ask", lambda _: True)
    asked = CliRunner().invoke(cli, ["upgrade"], input="n\n").output
    assert asked.index(ours.source()) < asked.index("1.0.0") < asked.index("Install it?")

    tree(tmp_path / "source", "0.5.8")
    assert "--allow-downgrade" in fleet("upgrade", "--yes", code=2)
    assert ours.offers == []
    assert fleet("upgrade", "--yes", "--allow-downgrade")["upgraded"]
    tree(tmp_path / "source", "0.5.9")
    assert (fleet("upgrade", "--yes")["change"], ours.offers) == ("same", ["0.5.8"])


def test_plain_http_needs_the_digest(ours, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfleet.system.internet.web.is_local", lambda _: False)
    monkeypatch.setattr(upgrade, "can_ask", lambda _: True)
    digest = hashlib.sha256((file := archive(tmp_path / "www", "1.0.0")).read_bytes()).hexdigest()
    with hosted(file.parent) as url:
        ours.record(pinned := f"{url}/p2pfleet.zip#sha256={'0' * 64}")
        for options in ["--check"], ["--yes"], [], ["--source", url], ["--yes", "--expect", ""]:
            refused = CliRunner().invoke(cli, ["upgrade", *options], input="y\n")
            assert (refused.exit_code, "plain http" in refused.stderr) == (2, True)
        assert "digest" in fleet("upgrade", "--yes", "--expect", "0" * 64, code=1)
        assert fleet("upgrade", "--check", "--source", pinned[:-64] + digest)["change"] == "newer"
        assert "another hash" in fleet("upgrade", "--yes", "--source", pinned, code=1)
        fleet("upgrade", "--yes", "--expect", digest)
    assert ours.offers == ["1.0.0"]


def test_bad_sources_are_explained(ours, tmp_path, monkeypatch):
    whole = archive(tmp_path, "1.0.0").read_bytes()
    monkeypatch.setattr(download, "ARCHIVE_MAX_BYTES", 10_000)
    answers = {
        "later": (521, "", b""), "404": (404, "", b""), "complete": (200, "", whole[:-30]),
        "tar.gz": (200, "", b"<html>Sign in</html>"), "exceeds": (200, "", bytes(10_001)),
        "https": (302, "http://127.0.0.1:1/a.zip", b""), "times": (302, "/times.zip", b""),
    }  # fmt: skip
    with server(lambda request: answers[request.path[1:-4]]) as url:
        for word in answers:
            said = (
                CliRunner().invoke(cli, ["upgrade", "--yes", f"--source={url}/{word}.zip"]).stderr
            )
            assert word in said.replace(f"{word}.zip", "")
    assert "does not exist" in fleet("upgrade", "--source", "nowhere", code=2)
    assert "does not contain" in fleet("upgrade", "--source", "prefix", code=2)
    assert ours.offers == []


def test_an_archive_writes_nothing_outside_its_folder(tmp_path):
    with tarfile.open(tmp_path / "a.tgz", "w:gz") as packed:
        packed.add(tree(tmp_path / "tree", "1.0.0"), "tree")
        packed.addfile(tarfile.TarInfo("../outside"), io.BytesIO())
    download.fetch(str(tmp_path / "a.tgz"), tmp_path / "scratch", named=True)
    assert not (tmp_path / "outside").exists()


def test_no_download_sends_pythons_user_agent(ours, tmp_path):
    """Cloudflare's Browser Integrity Check refuses it."""
    content = archive(tmp_path, "1.0.0").read_bytes()

    def answer(request):
        return 403 if "python" in request.headers["User-Agent"].lower() else 200, "", content

    with server(answer) as url:
        assert fleet("upgrade", "--check", "--source", url)["change"] == "newer"
        typed = install_command("Linux", parse_source(f"{url}/a.zip"), None, origin=False)
        typed = typed.replace("python3", sys.executable, 1)
        assert subprocess.check_output(typed, shell=True, env={}) == b"installing\n"


@needs_root
def test_the_files_of_another_user_are_neither_run_nor_replaced(ours, tmp_path):
    ours.record(source := tree(tmp_path / "source", "1.0.0"))
    os.chown(source, 4321, 4321)
    assert "--source" in fleet("upgrade", "--yes", code=2)
    os.chown(ours.environment, 4321, 4321)
    assert "without sudo" in fleet("upgrade", "--yes", "--source", source, code=2)


def test_two_upgrades_do_not_overlap(ours, tmp_path):
    with locked(ours.install_lock):
        said = fleet("upgrade", "--yes", "--source", tree(tmp_path / "source", "1.0.0"), code=1)
    assert ("under way" in said, ours.offers) == (True, [])


FIRST, SECOND = "https://first.example/p2pfleet.zip", "https://second.example/p2pfleet.zip"


@pytest.mark.parametrize(
    ("installed", "options", "answer", "outcome"),
    [
        ("0.5.9", f"--page {FIRST} --join L", None, "builds"),
        ("0.5.9", f"--page {SECOND} --join L", None, "joins"),
        ("0.5.9", f"--origin {SECOND} --join L", None, "joins"),
        ("0.5.9", f"--page {SECOND} --join L", "", "joins"),
        ("0.5.9", f"--origin {SECOND}", "", "nothing"),
        ("0.5.9", f"--page {SECOND} --join L", "y", "builds"),
        ("0.5.9", "", None, "builds"),
        ("99.0.0", f"--page {FIRST} --join L", "y", "joins"),
        ("99.0.0", "", "y", "fails"),
        ("99.0.0", "--allow-downgrade", None, "builds"),
    ],
)
def test_the_installer_neither_downgrades_nor_follows_a_second_page_unasked(
    ours, monkeypatch, installed, options, answer, outcome
):
    def build(*_):
        done.append("builds")
        raise Failure

    done = []
    tree(ours.package("1").parent, installed)
    ours.record(FIRST)
    for file in (ours.environment / "bin/p2pfleet", ours.command):
        file.parent.mkdir()
    (ours.environment / "bin/p2pfleet").touch()
    ours.command.symlink_to("../lib/p2pfleet/bin/p2pfleet")
    monkeypatch.setattr(installer, "build_version", build)
    monkeypatch.setattr(installer, "succeeds", lambda *_: True)
    monkeypatch.setattr(installer, "hand_over", lambda *_: done.append("joins"))
    monkeypatch.setattr(sys, "argv", ["install.py", "--prefix", str(ours.prefix), *options.split()])
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{answer}\n"))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: answer is not None)

    code = installer.main()

    assert (done or ["fails" if code else "nothing"]) == [outcome]
    assert ours.source() == FIRST


def new_project(tmp_path, monkeypatch, *more):
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 0)
    (tmp_path / "about.md").write_text("We count birds.")
    texts = ("--about", "about.md", "--contact", "a@example.org")
    fleet("project", "new", "Birds", *texts, "--no-upnp", "--no-visitors", *more)


def test_a_projects_description_names_no_source(ours, tmp_path, monkeypatch):
    requests = []
    with server(lambda request: requests.append(request.path)) as url:
        new_project(tmp_path, monkeypatch, "--page", url, "--source", f"{url}/p2pfleet.zip")
        requests.clear()
        assert "no source" in fleet("upgrade", "--yes", code=2)
        ours.record(tree(tmp_path / "source", "1.0.0"))
        assert (fleet("upgrade", "--yes")["source"], requests) == (ours.source(), [])


@pytest.mark.parametrize(
    ("content", "options", "typed", "stays"),
    [
        ("node.sqlite", "--yes", "", True),
        ("node.sqlite", "", "y\n\n", True),
        ("node.sqlite", "", "y\ny\n", False),
        ("node.sqlite", "--yes --delete-data", "", False),
        ("left/a-1/submitted/1.json", "--yes --delete-data", "", True),
        ("a.recovery-key", "--yes --delete-data", "", True),
        ("project", "--yes --delete-data", "", True),
        ("project", "--delete-data", "y\ny\n", True),
        ("project", "", "y\ndelete\n", False),
        ("thesis.tex", "--delete-data", "y\ndelete\n", True),
    ],
)
def test_uninstall_deletes_only_the_data_that_it_was_told_to(
    ours, tmp_path, monkeypatch, content, options, typed, stays
):
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(folder := tmp_path / "chosen"))
    monkeypatch.setattr(uninstall, "can_ask", lambda _: True)
    if content == "project":
        new_project(tmp_path, monkeypatch)
    else:
        (folder / content).parent.mkdir(parents=True)
        (folder / content).touch()

    result = CliRunner().invoke(cli, ["uninstall", *options.split()], input=typed)

    assert (result.exit_code, ours.environment.exists(), folder.exists()) == (0, False, stays)
    assert ("secret recovery key" in result.stdout) == (content == "project")


def test_uninstall_needs_consent_and_spares_local_results(ours, tmp_path):
    (kept := tmp_path / "cache/p2pfleet/local/1/submitted/1.json").parent.mkdir(parents=True)
    kept.touch()
    assert "--yes" in fleet("uninstall", "--delete-data", code=2)
    assert not fleet("uninstall", "--dry-run", "--yes")["removed"]
    assert ours.marker.exists()
    (data,) = fleet("uninstall", "--yes", "--delete-data")["data"]
    assert (data["deleted"], kept.exists()) == (False, True)


def test_a_database_is_restored_with_its_own_log_only(tmp_path):
    def crash_after(statement):
        code = "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1]); "
        code += "db.executescript(sys.argv[2]); os._exit(0)"
        subprocess.run([sys.executable, "-c", code, file, statement], check=True)

    (file := tmp_path / "projects/a/node.sqlite").parent.mkdir(parents=True)
    crash_after("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 7")
    for _ in ("with a log", "without"):
        saved_data.reserve(tmp_path)
        saved_data.save(tmp_path)
        crash_after("DELETE FROM t")
        saved_data.restore(tmp_path)
        saved_data.restore(tmp_path)
        with closing(sqlite3.connect(file)) as database:
            assert database.execute("SELECT * FROM t").fetchall() == [(7,)]


@needs_root
def test_root_saves_a_services_files_as_its_user(tmp_path):
    (file := tmp_path / "node.toml").touch()
    for one in (tmp_path, file):
        os.chown(one, 4321, 4321)
    code = "import pathlib, p2pfleet.installation.saved_data as s; "
    code += "s.reserve(here := pathlib.Path.cwd()); s.save(here); s.restore(here)"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    assert file.stat().st_uid == 4321


@pytest.mark.parametrize(
    ("current", "on_trial", "left"),
    [("9", False, "8 9 10"), ("9", True, "7 8 9 10"), ("7", False, "7 8 9 10")],
    ids=["proved", "may still go back", "went back"],
)
def test_a_node_deletes_only_the_unused_versions_that_its_own_has_replaced(
    tmp_path, monkeypatch, current, on_trial, left
):
    ours = Installation(tmp_path)
    for name in ("7", "8", "9", "10"):  # 10 is being built
        ours.folder(name).mkdir(parents=True)
    ours.pointer.write_text(current)
    if on_trial:
        ours.journal.touch()
    monkeypatch.setattr(environment, "PACKAGE", ours.folder("9") / "lib/p2pfleet")

    with locked(ours.folder("8") / "in-use"):
        environment.delete_replaced(ours)

    assert {one.name for one in ours.versions.iterdir()} == set(left.split())
