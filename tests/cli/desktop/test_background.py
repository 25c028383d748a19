"""The service that ``join`` offers, with stand-ins for systemd's tools. No node starts."""

import os

import pytest
from click.testing import CliRunner

from p2pfleet.cli.desktop import background
from p2pfleet.cli.main import cli
from p2pfleet.core.rules.required import Required
from p2pfleet.service import installed, login_service, systemd
from tests.cli.conftest import document
from tests.support.cli.machine import TOOL, headless, project, sandbox

UNIT, AUTOSTART, LAUNCHER = "p2pfleet.service", "p2pfleet-node.desktop", "p2pfleet.desktop"


@pytest.fixture
def join(home, user, tmp_path, monkeypatch):
    """Join with these answers, and note the ``installed`` files and the ``foreground`` runs."""
    for name in ("systemctl", "loginctl"):
        (tmp_path / name).write_text(TOOL)
        (tmp_path / name).chmod(0o755)
    for name, value in {"PATH": tmp_path, "CALLS": tmp_path / "calls", "FAILS": "none"}.items():
        monkeypatch.setenv(name, str(value))
    headless(monkeypatch, user)
    foreground, link = [], project(tmp_path)
    sandbox(monkeypatch, "A")
    monkeypatch.setattr("p2pfleet.cli.project.join.ask_profile", lambda _: "volunteer")
    monkeypatch.setattr(os, "getppid", lambda: 2)
    monkeypatch.setattr("p2pfleet.cli.desktop.background.wait_until_ready", lambda _: None)
    monkeypatch.setattr(login_service.LoginService, "_start", lambda _: "")
    monkeypatch.setattr("p2pfleet.cli.node.run.run_node", lambda *_, **__: foreground.append(1))

    def run(answers, *flags):
        asks = "p2pfleet.cli.project.join.can_ask"
        monkeypatch.setattr(asks, lambda output: bool(answers) and not output.as_json)
        done = CliRunner().invoke(cli, ["join", link, *flags], input=answers)
        assert done.exit_code == 0, done.output
        done.installed = {one.name for one in user.rglob("*")} & {UNIT, AUTOSTART, LAUNCHER}
        done.foreground = len(foreground)
        return done

    return run


def test_the_default_is_a_service_which_serves_again_after_leaving(join, invoke, tmp_path):
    done = join("y\n\n")
    assert (done.installed, done.foreground) == ({UNIT, LAUNCHER}, 0)
    assert "p2pfleet run" not in done.output
    assert "p2pfleet service start" in invoke("status").stderr
    invoke("leave")
    advice = document(invoke("status", "--json"))["error"]["advice"]
    assert ("p2pfleet join LINK" in advice, "p2pfleet run" in advice) == (True, False)
    (tmp_path / "calls").unlink()
    assert join("y\n\n").foreground == 0
    assert f"--user start {UNIT}" in (tmp_path / "calls").read_text()
    assert document(join("", "--agree", "--json"))["next"] == "p2pfleet service start"


@pytest.mark.parametrize(
    ("answers", "flags", "foreground"),
    [
        ("y\nn\n\n", "", 1),
        ("y\nn\nn\n", "", 0),
        ("", "--agree", 0),
        ("y\ny\n", "--agree", 1),
        ("y\ny\n", "--agree --json", 0),
        ("y\ny\n", "--agree --profile worker", 0),
        ("y\ny\n", "--profile publisher", 0),
        ("y\ny\n", "--start", 1),
        ("y\ny\n", "--no-start", 0),
    ],
)
def test_no_other_line_or_answer_installs_anything(join, answers, flags, foreground):
    done = join(answers, *flags.split())
    assert (done.installed, done.foreground) == (set(), foreground)


@pytest.mark.parametrize(("desktop", "when"), [("", "this machine is on"), ("KDE", "you log in")])
def test_the_question_says_whether_lingering_is_turned_on(
    join, tmp_path, monkeypatch, desktop, when
):
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", desktop)
    before, asked, _ = join("y\n\n").output.partition(f"now and whenever {when}?")
    assert asked
    assert ("lingering" in before, (tmp_path / "calls.linger").exists()) == (not desktop,) * 2


def test_without_a_user_manager_the_desktop_starts_the_node(join, invoke, home, user, monkeypatch):
    monkeypatch.setenv("FAILS", "--user")
    monkeypatch.setattr(background, "has_screen", lambda: False)
    done = join("y\n\n")
    assert done.installed == {AUTOSTART, LAUNCHER}
    assert "after a restart of the machine: p2pfleet service start" in done.stderr
    assert document(invoke("service", "status", "--json"))["data_dir"] == str(home)
    assert document(invoke("service", "uninstall", "--json"))["removed"]
    assert not list(user.rglob(AUTOSTART))


def test_join_says_that_a_newer_release_is_required(join, tmp_path):
    assert "requires" not in join("", "--agree").stdout
    project(tmp_path, required=Required("99.0.0"))
    assert "requires p2pfleet 99.0.0" in join("", "--agree").stdout


def test_root_gets_a_system_unit_for_the_systems_folder(join, home, user, monkeypatch):
    for module in (background, systemd):
        monkeypatch.setattr(module, "STATE_FOLDER", home)
        monkeypatch.setattr(module, "is_root", lambda: True)
    monkeypatch.setattr(systemd, "_check_visible", lambda *_: None)
    assert join("y\n\n").installed == {UNIT}
    assert "DynamicUser=yes" in (user / "system" / UNIT).read_text()


def test_a_container_a_slurm_job_and_a_second_folder_run_in_the_terminal(join, home, monkeypatch):
    with monkeypatch.context() as container:
        container.setattr(os, "getppid", lambda: 1)
        done = join("y\n\n")
    assert (done.installed, done.foreground) == (set(), 1)
    with monkeypatch.context() as cluster:
        cluster.setenv("SLURM_JOB_ID", "7")
        assert join("\n").installed == set()
    join("\n")
    done = join("y\n\n", "--data-dir", "second")
    assert (done.foreground, "another data folder" in done.stderr) == (3, True)
    assert installed.service_of(home)
