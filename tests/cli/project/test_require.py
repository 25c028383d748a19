"""Test ``project require`` on the owner's files."""

import shutil
from pathlib import Path

from p2pfleet.config.network_file import load_network
from p2pfleet.core.rules.required import Required
from p2pfleet.node.project.description import read_project
from tests.support.cli.project_keys import STRANGER, new, run, show, site, steal

__all__ = ["run", "site"]

REQUIRE = ("project", "require", "--release", "v99.1", "--onnxruntime", "1.32", "--reason")
REQUIRED = {"release": "99.1.0", "onnxruntime": "1.32", "reason": "\u9f8d" * 120}


def test_a_requirement_outlasts_updates_and_keys_and_a_thief_who_lifts_it(run, site, home):
    made = new(run, site)
    run(*REQUIRE, REQUIRED["reason"])
    assert run("project", "update", "--name", "Songs")["addresses"] == made["addresses"]
    assert run("project", "replace-key")["requirement"] == REQUIRED
    recover = ("project", "recover", made["link"], "--recovery-file", made["recovery_file"])
    recover += ("--no-upnp", "--host", "127.0.0.1")
    show(site, home)
    assert run(*recover, "--data-dir", "new")["requirement"] == REQUIRED | {"reason": ""}
    assert load_network(Path("new/network.toml")).requirement.onnxruntime == "1.32"
    shutil.copy(steal(home, required=Required()) / "project.json", home)
    show(site, home)
    assert run(*recover)["requirement"] == REQUIRED


def test_a_requirement_is_previewed_changed_in_part_and_lifted(
    run, site, invoke, home, monkeypatch
):
    new(run, site, "--source", "page")
    own, page, tabs = run(*REQUIRE, "a hole", "--dry-run")["warnings"]
    assert ("this machine" in own, "the page" in page, "Windows" in tabs) == (True, True, True)
    with monkeypatch.context() as terminal:
        terminal.setattr("p2pfleet.cli.project.require.can_ask", bool)
        terminal.setattr("click.confirm", lambda *_, **__: False)
        assert invoke(*REQUIRE, "a hole").exit_code == 1
    assert run("project", "require")["requirement"] is None
    run(*REQUIRE, "a\r\nhole")
    run("network", "require", "--onnxruntime", "1.2")
    assert read_project(home).required == Required("99.1.0", "1.2", "a hole")
    assert run("project", "require", "--release", "0")["warnings"] == []
    run("project", "require", "--lift")
    assert run("project", "require")["requirement"] is None
    assert load_network(home / "network.toml").requirement.onnxruntime == "0"


def test_a_bad_requirement_changes_nothing(run, site, invoke, home):
    new(run, site)
    others = [f"--address=/ip4/127.0.0.1/tcp/{port}/p2p/{STRANGER}" for port in range(1, 15)]
    run("project", "update", *others)
    run("join", home / "project.json", "--agree", "--data-dir", "guest")
    before = read_project(home), load_network(home / "network.toml")
    for words, said in (
        (("--release", "1"), "needs a reason"),
        (("--reason", "x"), "needs a version"),
        (("--release", ">=1", "--reason", "x"), "not a valid version"),
        (("--onnxruntime", "", "--reason", "x"), "not a valid version"),
        (("--release", "1", "--lift"), "takes no version"),
        (("--release", "1", "--reason", "\x1b[2J"), "control character"),
        (("--release", "1", "--reason", "\u9f8d" * 121), "363 bytes"),
        (("--release", "1", "--reason", REQUIRED["reason"]), "--remove-address"),
        (("--lift", "--data-dir", "guest"), "belongs to"),
    ):
        result = invoke("project", "require", *words)
        assert (result.exit_code, said in result.stderr) == (2, True), result.stderr
    assert (read_project(home), load_network(home / "network.toml")) == before
