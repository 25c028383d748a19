"""Only the owner's own answer gives trust or the GPU, and trust names keys."""

# ruff: noqa: F811
from pathlib import Path

import pytest

from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.node.data_dir import PROFILES
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.description.trust_file import read_trust
from p2pfleet.runtime.crypto.signing import Signer
from tests.cli.conftest import document
from tests.core.samples import BOB
from tests.support.cli.machine import project, sandbox, terminal  # noqa: F401

SIGNER = Signer(bytes(32))
KEY = SIGNER.peer


@pytest.fixture
def link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A project, seen from a system whose only sandbox is a browser's."""
    joining = ("node.agreement.sandbox_check", "node.agreement.agreement_text")
    for module in ("system", "cli.node.sandbox_warning", "config.node_file", *joining):
        monkeypatch.setattr(f"p2pfleet.{module}.HAS_NAMESPACES", False)
    monkeypatch.setattr("p2pfleet.node.tabs.own_browser.missing_browser", lambda: None)
    return project(tmp_path)


@pytest.mark.parametrize(
    ("answers", "flags", "gpu", "trusted"),
    [
        ("y\ny\ny\n", ["--agree"], False, False),
        ("y\n\n\n", [], False, False),
        ("y\ny\nn\n", [], True, False),
        ("y\nn\ny\n", [], False, True),
        ("", ["--agree", "--trust", "--gpu"], True, True),
    ],
)
def test_join_offers_both(terminal, home, link, answers, flags, gpu, trusted) -> None:
    done = terminal(answers, "join", link, "--no-start", *flags)

    assert done.exit_code == 0, done.output
    assert read_trust(home) == ({KEY} if trusted else set())
    assert load_config(None, data_dir=home).devices.gpu == gpu
    said = " ".join(done.stderr.split())
    for risk in ("run without a sandbox", "GPU's driver"):
        assert (risk in said) == (flags != ["--agree"])
    assert ("Generates no text" in said) == ("--trust" not in flags)
    assert ("work trust" in done.stdout) != trusted


def test_a_description_adds_no_key_and_leaving_ends_the_trust(invoke, home, link, tmp_path) -> None:
    invoke("join", link, "--agree", "--trust")
    project(tmp_path, publishers=tuple(sorted((KEY, BOB))))
    found = document(invoke("join", link, "--agree", "--json"))["abilities"]["trust"]
    assert (found["trusted"], found["untrusted"]) == ([peer_text(KEY)], [peer_text(BOB)])

    assert invoke("leave").exit_code == invoke("join", link, "--agree").exit_code == 0
    assert not list(home.rglob("trust.json"))


def test_work_changes_both_while_no_node_runs(invoke, home, link) -> None:
    invoke("join", link, "--agree")
    assert "--yes" in invoke("work", "trust").stderr
    assert not read_trust(home)
    (home / "trust.json").write_text('["damaged"]')
    assert not read_trust(home)
    (given,) = document(invoke("work", "trust", "--yes", "--json"))["trusted"]
    assert given["peer"] == peer_text(KEY)
    assert document(invoke("work", "untrust", "--json"))["trusted"] == []
    for state in ("on", "off"):
        invoke("work", "gpu", state)
        assert load_config(None, data_dir=home).devices.gpu == (state == "on")


def test_trust_stays_with_its_project_and_untrust_reaches_all(invoke, home, link, tmp_path) -> None:
    (stars := tmp_path / "stars").mkdir()
    parameters = NetworkParameters("stars", owner=KEY)
    sign_project(stars, parameters, SIGNER, 1, name="Stars", page="https://stars.invalid")
    invoke("join", link, "--agree")
    invoke("join", stars / "project.json", "--agree", "--trust")
    assert not read_trust(home)
    invoke("leave", "Birds")
    assert read_trust(home) == {KEY}

    folder = document(invoke("join", link, "--agree", "--json"))["folder"]
    invoke("work", "untrust", "--data-dir", folder)
    assert not list(home.rglob("trust.json"))


@pytest.mark.parametrize(("grade", "code"), [("A", 0), ("B", 0), ("none", 2)])
def test_other_grades_than_c_get_no_trust(invoke, home, tmp_path, monkeypatch, grade, code) -> None:
    sandbox(monkeypatch, grade)
    done = invoke("join", link := project(tmp_path), "--agree", "--trust")
    assert (done.exit_code, f"grade {grade}" in done.stderr) == (code, True)
    assert "--trust" not in invoke("join", link, "--agree").stderr
    assert invoke("work", "trust", "--yes").exit_code == 2
    assert not list(home.rglob("trust.json"))


@pytest.mark.parametrize("profile", sorted({*PROFILES} - {"publisher", "bootstrap", "host"}))
def test_grade_c_is_explained_and_needs_the_flag(invoke, home, tmp_path, monkeypatch, profile):
    sandbox(monkeypatch, "C", "there is none.")
    line = ("join", project(tmp_path), "--agree", "--profile", profile)
    said = invoke(*line).stderr
    assert all(words in said for words in ("would run no jobs", "grade C", "--trust"))
    assert not list(home.rglob("trust.json"))

    done = invoke(*line, "--trust")

    assert [read_trust(one.parent) for one in home.rglob("trust.json")] == [{KEY}]
    said = " ".join(done.output.split())
    assert "run in a sandbox of grade C" in said
    assert not any(words in said for words in ("no jobs", "no sandbox", "without a sandbox"))
