"""Test the consent screen of ``join``, and its choice of identity."""

import unicodedata
from pathlib import Path

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import PROFILES
from p2pfleet.node.project.joining.agreement import may_start
from tests.cli.conftest import Invoke, document
from tests.support.cli.machine import project, sandbox, terminal

__all__ = ["terminal"]

LONG = {
    "name": "鳥" * 40, "purpose": "Which birds sing here?\n" * 15 + "w" * 400 + " The end.",
    "contact": "c" * 150, "download_mb": 100_000, "memory_mb": 500_000,
}  # fmt: skip
EVERYTHING = """slots = 128
total_memory_mb = 1000000
disk_mb = 1000000000
gpu = true
browser = true
trusted_publishers = ["12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"]
energy = {based_on = "home", daily_mb = 123456789.5, max_cpu_celsius = 85}
"""


@pytest.mark.parametrize("profile", [*PROFILES, "everything"])
def test_the_screen_fits_twenty_lines(terminal, tmp_path, monkeypatch, profile) -> None:
    folder, worst = tmp_path / ("folder" * 20), profile == "everything"
    sandbox(monkeypatch, "A", "it does not start." * worst)
    if worst:
        folder.mkdir()
        (folder / "node.toml").write_text(EVERYTHING)
    options = ["--data-dir", folder, *["--profile", profile] * (not worst)]

    said = terminal("n\n", "join", project(tmp_path, **LONG), *options).stderr

    screen = said[said.index("Project ") :].partition("error:")[0].partition("Other peers")[0]
    lines = screen.splitlines()
    assert len(lines) <= 20, screen
    assert (
        max(sum(1 + (unicodedata.east_asian_width(c) == "W") for c in one) for one in lines) <= 80
    )
    wanted = ["p2pfleet leave", "Which birds", "..."]
    if profile not in ("publisher", "bootstrap"):
        wanted += ["do not know", "cores", "MiB of disk", "IP address", "UPnP", "are skipped"]
    assert [word for word in wanted if word not in " ".join(screen.split())] == []


def test_the_purpose_is_shown_without_its_markdown(invoke, home, tmp_path, monkeypatch) -> None:
    sandbox(monkeypatch, "A")
    link = project(tmp_path, purpose="We count **birds** by [their calls](https://example.org).")
    assert "We count birds by their calls." in invoke("join", link).stderr


def test_one_key_shows_all_that_is_agreed_to(terminal, invoke, home, tmp_path, monkeypatch) -> None:
    sandbox(monkeypatch, "A")
    link = project(tmp_path, purpose="Birds.\n" * 9 + "The end.")
    short, flagged = invoke("join", link), terminal("n\n", "join", link, "--details")

    done = terminal("what\nd\ny\n", "join", link, "--no-start")

    terms = document(invoke("agreement", "--json"))
    assert terms["agreed"]
    for whole in (terms["text"], "The end.", "Jobs from"):
        assert (whole in short.stderr, whole in flagged.stderr) == (False, True)
        assert whole in done.stderr


@pytest.mark.parametrize("command", ["join", "init", "agreement", "run"])
def test_every_prompt_offers_the_browser(terminal, home, tmp_path, monkeypatch, command) -> None:
    sandbox(monkeypatch, "C")
    started = []
    monkeypatch.setattr("p2pfleet.cli.node.run.run_node", lambda _, one, **__: started.append(one))
    more = {"join": [project(tmp_path), "--no-start"], "agreement": ["accept"]}.get(command, [])
    if command in ("agreement", "run"):
        terminal("n\nn\n", "init")
    terminal("y\nn\n", command, *more)
    assert not home.exists() or not load_config(None, data_dir=home).in_browser

    done = terminal("y\ny\n", command, *more)

    assert done.stderr.index("no Landlock") < done.stderr.index("in a browser's sandbox. No")
    config = started[0] if command == "run" else load_config(None, data_dir=home)
    assert (config.in_browser, may_start(config)) == (True, True)


@pytest.mark.parametrize(("grade", "browser"), [("C", True), ("none", False)])
def test_scripts_are_warned_too(invoke: Invoke, tmp_path, monkeypatch, grade, browser) -> None:
    sandbox(monkeypatch, grade)
    made = invoke("network", "new", "lab", "--no-upnp", "--data-dir", "owner", "--json")
    invitation = document(made)["invitation"]

    for command in (
        ["init", "--agree", "--data-dir", "a"],
        ["agreement", "accept", "--yes", "--data-dir", "a"],
        ["network", "join", invitation, "--agree", "--data-dir", "b"],
        ["join", invitation, "--agree", "--data-dir", "c"],
    ):
        done = invoke(*command, "--json")
        assert "would run no jobs" in done.stderr, command
        found = document(done)["sandbox"]
        assert (found["runs_jobs"], found["browser"]) == (False, browser)


def test_a_system_without_a_browser_is_warned(invoke: Invoke, tmp_path, monkeypatch) -> None:
    for module in (
        "cli.node.sandbox_warning",
        "node.agreement.sandbox_check",
        "config.node_file",
    ):
        monkeypatch.setattr(f"p2pfleet.{module}.HAS_NAMESPACES", False)
    monkeypatch.setenv("CHROMIUM", "no such browser")

    done = invoke("join", project(tmp_path), "--agree", "--json")

    assert "devices pair" in document(done)["sandbox"]["problem"]
    assert "would run no untrusted jobs" in done.stderr


@pytest.mark.parametrize("before", ["nothing", "another project", "it was used"])
def test_join_takes_the_imported_identity(invoke, home, tmp_path, monkeypatch, before) -> None:
    sandbox(monkeypatch, "A")
    link, words = project(tmp_path), tmp_path / "words"
    words.touch(0o600)
    words.write_text("a long enough passphrase")
    old = document(invoke("join", link, "--agree", "--data-dir", "old", "--json"))["peer"]
    invoke("identity", "export", "me", "--data-dir", "old", "--passphrase-file", words)
    if before == "another project":
        save_network(tmp_path / "other.toml", NetworkFile(NetworkParameters("other")))
        invoke("init", "--network", "other.toml")
    come = document(invoke("identity", "import", "me", "--passphrase-file", words, "--json"))
    if used := before == "it was used":
        invoke("init", "--data-dir", come["data_dir"])

    done = invoke("join", link, "--agree", "--json")

    assert (document(done)["peer"] == old, "is not used here" in done.stderr) == (not used, used)
    assert Path(come["data_dir"], "identity.key").exists() == used
