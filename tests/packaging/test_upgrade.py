"""``upgrade``, ``uninstall`` and the installer, with a node that runs."""

from __future__ import annotations

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.installation.saved_data import SAVED
from p2pfleet.node.data_dir import set_up
from p2pfleet.testnet.netns import Internet
from p2pfleet.upgrade import running
from tests.compat.conftest import old  # noqa: F401
from tests.e2e.hosts import Tag, wants_hosts
from tests.packaging import old_python
from tests.packaging.releases import User, release
from tests.packaging.stranger import Project, terminal
from tests.support.installation import DESTROYS, at_start
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.packaging, pytest.mark.e2e, pytest.mark.timeout(3600)]


# Runs $ACTION in the installer or its step when that is about to print $AT, once.
INTERRUPTS = """
def kill(*parts):
    import psutil
    for one in [*psutil.Process().parents()[:2][::-1], psutil.Process()]:
        if any(word.endswith(parts) for word in one.cmdline()):
            one.kill()
def say(text, real=say):
    real(text)
    if os.environ.get("AT", "never") in text and not Path.home().joinpath("done").exists():
        Path.home().joinpath("done").touch()
        exec(os.environ["ACTION"])
"""
ALL = "kill('upgrade', 'install.py', '.steps')"


@pytest.fixture
def user(tmp_path):
    with closing(User(tmp_path / "Zoë's home")) as one:
        yield one


def set_up_offline(user):
    set_up(user.folder, "publisher", NetworkFile(NetworkParameters("own")), {"offline": True})


@pytest.mark.long
def test_a_node_in_a_terminal_goes_back_then_forward_and_is_uninstalled(
    user, tmp_path, monkeypatch
):
    tag = Tag(monkeypatch)
    user.variables["P2PFLEET_TEST"] = os.environ["P2PFLEET_TEST"]
    source = release(tmp_path / "source", "1.0.0")
    user.install(source)
    set_up_offline(user)
    node, peer = user.start_node(), user.status()["peer"]
    settings = (user.folder / "node.toml").read_text()

    release(source.parent, "1.1.0", **DESTROYS)
    assert "1.0.0 (build" in user.json("upgrade", "--yes", code=1)["error"]["message"]
    assert (user.status()["version"], user.version()) == ("1.0.0", "1.0.0")
    assert (user.folder / "node.toml").read_text() == settings
    assert [one.name for one in user.ours.versions.iterdir()] == ["1"]

    release(source.parent, "1.2.0")
    done = user.json("upgrade", "--yes")
    assert (done["source"], done["upgraded"], done["not_restarted"]) == (str(source), True, [])
    status = user.status()
    assert {"version": "1.2.0", "build": status["build"]} == done["offered"]
    assert (status["peer"], node.poll(), (user.folder / SAVED).exists()) == (peer, None, False)
    assert [one.name for one in user.ours.versions.iterdir()] == [user.ours.current()]

    shutil.rmtree(source)
    assert user.json("uninstall", "--yes")["removed"]
    assert (node.wait(60), tag.processes()) == (0, [])
    assert [*user.ours.prefix.glob("bin/*"), *user.ours.prefix.glob("lib/*")] == []
    assert (user.folder / "identity.key").exists()


@pytest.mark.long
def test_the_node_deletes_the_previous_version_once_nothing_uses_it(user, tmp_path):
    def versions():
        return sorted(one.name for one in user.ours.versions.iterdir())

    user.install(release(tmp_path / "source", "1.0.0"))
    set_up_offline(user)
    user.start_node()
    command = [user.ours.python, "-c", "print(flush=True); input()"]
    holder = user.popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    holder.stdout.readline()

    release(tmp_path / "source", "1.1.0", node__app="AFTER_UPGRADE_S = 0.1")
    user.json("upgrade", "--yes")
    assert versions() == ["1", "2"]

    holder.communicate(b"\n")
    wait_until("the node deletes it", lambda: versions() == ["2"])
    assert user.status()["version"] == "1.1.0"
    assert "max_others_cpu_pct" in user.fleet("manual", "volunteering/policy").stdout


class Volunteer:
    """An installed member of a project, with credit that must survive."""

    def __init__(self, user: User, project: Project, how: str, refused: bool = False) -> None:
        self.user, self.project = user, project
        user.fleet("join", project.link, "--agree")
        config = user.folder / "node.toml"
        config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
        if how == "service":  # the supervisor, as on Windows and macOS
            user.run(user.ours.python, "-c", AUTOSTART)
        else:
            self.node = user.start_node()
        self.peer, self.receipts = user.status()["peer"], set()
        if not refused:  # the project gives an earlier release no work
            self.compute()

    def compute(self) -> None:
        shutil.rmtree(self.project.lab.folder.with_name("results"), ignore_errors=True)
        before = self.user.status()["executed"]
        self.project.compute()
        assert self.user.status()["executed"] >= before + 36
        self.receipts = wait_until("receipts", self._receipts)

    def _receipts(self):
        publishers = self.user.json("credit")["publishers"]
        return {job["job"] for one in publishers for job in one["jobs"]}

    def check(self, version: str) -> None:
        status = self.user.status()
        assert (status["version"], self.user.version()) == (version, version)
        assert status["peer"] == self.peer
        assert self._receipts() >= self.receipts

    def upgrade(self, tree: Path, at: str = "never", action: str = "", code: int | None = None):
        (self.user.home / "done").unlink(missing_ok=True)
        self.user.variables |= {"AT": at, "ACTION": action}
        done = self.user.fleet("upgrade", "--yes", "--source", tree, code=code)
        assert (self.user.home / "done").exists() == (at != "never")
        return done.stderr


AUTOSTART = """
from p2pfleet.service.login_service import login_service
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import load_config
from p2pfleet.node.telemetry_setup import read_sources
config = load_config(None, read_sections=read_sources)
login_service(None, autostart=True).install(Output(), config, False, True)
"""


SET_UP = """
import pathlib, sys
from p2pfleet.node.data_dir import set_up
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
network = NetworkFile(NetworkParameters("own"))
set_up(pathlib.Path(sys.argv[1]), "publisher", network, {"offline": True})
"""


@pytest.fixture
def networked(tmp_path):
    with Internet() as internet, ExitStack() as stack:
        user = User(tmp_path / "home", internet.host("pc"))
        project = Project(internet, tmp_path, stack, "page")
        with closing(user):
            yield user, project


@pytest.fixture(params=["terminal", "service"])
def volunteer(networked, tmp_path, request):
    networked[0].install(release(tmp_path / "first", "1.0.0"))
    return Volunteer(*networked, request.param)


@pytest.mark.long
@wants_hosts
def test_an_upgrade_that_is_killed_while_it_switches(volunteer, tmp_path):
    version, user = "1.0.0", volunteer.user
    for number, (at, action, goes_on) in enumerate([
        ("Trying", ALL, False), ("Stopping", ALL, False), ("Saving", ALL, False),
        ("Switching", ALL, False), ("Restarting", ALL, True),
        ("Switching", "kill('.steps')", False),
        ("Restarting", "kill('.steps', 'install.py')", True),
        ("Saving", "kill('upgrade', 'install.py')", True),
    ]):  # fmt: skip
        tree = release(tmp_path / "next", f"1.1.{number}", installation__tools=INTERRUPTS)
        volunteer.upgrade(tree, at, action)
        version = f"1.1.{number}" if goes_on else version
        volunteer.check(version)
        if (at, action) == ("Restarting", ALL):
            wait_until("the node deletes the copy", lambda: not (user.folder / SAVED).exists(), 90)

    tree = release(tmp_path / "next", "1.2.0", installation__tools=INTERRUPTS, **DESTROYS)
    for at in ("Restarting", "Going back"):
        volunteer.upgrade(tree, at, "kill('.steps')", code=1)
        volunteer.check(version)
    volunteer.compute()
    # A service's supervisor, which has run since the beginning, still uses the first.
    assert {one.name for one in user.ours.versions.iterdir()} - {"1"} == {user.ours.current()}


@pytest.mark.long
@wants_hosts
def test_a_broken_release(volunteer, tmp_path):
    no_sandbox = (
        "def sandbox_view(report, real=sandbox_view): return real(report) | {'grade': 'none'}"
    )
    dies = (
        "def _announce(_, config, *more):\n import threading\n"
        " if config.slots: threading.Timer(3, os._exit, [1]).start()"
    )
    for why, additions in {
        "SyntaxError": {"cli__node__run": "("},
        "cannot start a node": {"node__app": "open_node = None"},
        "ended while it was starting": DESTROYS,
        "ended soon after": {"cli__node__run": dies},
        "lost its sandbox": {"node__service": no_sandbox},
        "ended with code 0": {"installation__installer": "main = int"},
        "did not answer": {
            "cli__installation__switch": "START_S = 45",
            **at_start("time.sleep(999)"),
        },
    }.items():
        assert why in volunteer.upgrade(release(tmp_path / "next", "1.1.0", **additions), code=1)
        volunteer.check("1.0.0")
    volunteer.compute()

    user = volunteer.user
    (data,) = user.json("uninstall", "--yes", "--delete-data")["data"]
    assert (data["deleted"], user.folder.exists()) == (True, False)
    assert not list(user.home.glob(".*/**/*p2pfleet*"))


@pytest.fixture
def small_disk(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    (disk := tmp_path / "home").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2300m", "tmpfs", disk], check=True)
    yield
    subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.long
@wants_hosts
def test_real_environments_that_are_killed_or_fill_the_disk(small_disk, networked, tmp_path):
    user = networked[0]
    user.install(release(tmp_path / "first", "1.0.0", quick=False))
    volunteer = Volunteer(*networked, "terminal")
    tree, pid = release(tmp_path / "next", "1.1.0", quick=False), user.status()["pid"]
    command = [user.ours.command, "upgrade", "--yes", "--source", tree]
    steps = ("temporary", "build tools", "Building", "the environment", "dependencies",
             "  Installing", "Compiling", "Loading")  # fmt: skip
    for step in steps:
        with user.popen(command, stderr=subprocess.PIPE, text=True, process_group=0) as upgrade:
            assert any(step in line for line in upgrade.stderr)
            os.killpg(upgrade.pid, signal.SIGKILL)
        volunteer.check("1.0.0")
    assert user.status()["pid"] == pid

    filler = user.home / "filler"
    fill = (
        "os.system('head -c %d /dev/zero >filler' % (__import__('shutil').disk_usage('.')[2] - {}))"
    )
    for at, left, quick, why in (
        ("Installing p2pfleet 1", 300e6, False, "installing needs 1150 MB"),
        ("Downloading the dep", 50e6, False, "No space left"),
        ("Trying", 20e6, True, "saving the node's databases needs"),
        ("Saving", 0, True, "No space left"),
        ("Switching", 0, True, "No space left"),
    ):
        tree = release(tmp_path / "next", "1.1.0", quick, installation__tools=INTERRUPTS)
        assert why in volunteer.upgrade(tree, at, fill.format(left), code=1)
        volunteer.check("1.0.0")
        filler.unlink()
    volunteer.upgrade(release(tmp_path / "next", "1.1.0", quick=False), code=0)
    volunteer.check("1.1.0")
    volunteer.compute()
    volunteer.node.terminate()
    assert (volunteer.node.wait(60), running.ask(user.folder, "ping")) == (0, {})


@pytest.mark.long
@wants_hosts
@old_python.wanted
@pytest.mark.parametrize("old", ["0.5.0"], indirect=True)
def test_a_running_installation_of_the_earlier_layout(old, networked, tmp_path):  # noqa: F811
    user = networked[0]
    user.install(old, python=old_python.PYTHON)
    volunteer = Volunteer(*networked, "terminal", refused=True)
    tree = release(tmp_path / "next", "1.0.0", quick=False)

    said = user.install(tree).stdout
    assert f"(process {volunteer.node.pid}) is still running the old version" in said
    assert user.status()["version"].startswith("0.5.0")
    volunteer.node.terminate()
    volunteer.node.wait(60)
    user.start_node()
    volunteer.check("1.0.0")
    volunteer.compute()

    user.install(old, code=1, python=old_python.PYTHON)  # as from another project's old page
    volunteer.upgrade(release(tmp_path / "next", "1.1.0"), code=0)
    volunteer.check("1.1.0")
    assert user.ours.package("") is None


@pytest.mark.long
@old_python.wanted
@pytest.mark.parametrize("old", ["0.6.0"], indirect=True)
def test_upgrade_moves_a_running_node_to_the_newer_python_or_back(old, user, tmp_path):  # noqa: F811
    def pythons():
        node, outer = psutil.Process(user.status()["pid"]).exe(), user.ours.python
        return [os.path.samefile(one, old_python.PYTHON) for one in (node, outer)]

    user.install(old, python=old_python.PYTHON)
    user.run(user.ours.python, "-c", SET_UP, user.folder)
    node, peer = user.start_node(), user.status()["peer"]
    (user.home / "python3.14").symlink_to(Path(sys.executable).resolve())
    user.variables["PATH"] += f":{user.home}"
    upgrade = ("upgrade", "--yes", "--source", tmp_path / "next" / "p2pfleet")

    release(tmp_path / "next", "1.0.0", **DESTROYS)
    assert "ended while it was starting" in user.fleet(*upgrade, code=1).stderr
    assert (user.status()["version"], user.version()) == ("0.6.0", "0.6.0")
    assert pythons() == [True, True]

    release(tmp_path / "next", "1.0.0")
    user.fleet(*upgrade)
    assert (user.status()["version"], user.version()) == ("1.0.0", "1.0.0")
    assert (pythons(), user.status()["peer"], node.poll()) == ([False, False], peer, None)

    release(tmp_path / "next", "1.1.0")
    user.fleet(*upgrade)
    assert user.status()["version"] == "1.1.0"
    assert user.json("uninstall", "--yes")["removed"]
    assert node.wait(60) == 0


@pytest.mark.long
@old_python.wanted
@pytest.mark.parametrize("change", ["replaced", "removed"])
def test_the_command_says_how_to_repair_a_changed_python(user, tmp_path, change):
    source = release(tmp_path / "source", "1.0.0", quick=change == "removed")
    user.install(source)
    shutil.rmtree(source)
    python = Path(sys.executable).resolve() if change == "removed" else Path(old_python.PYTHON)
    for link in user.ours.environment.glob("bin/python*"):
        link.unlink()
        link.symlink_to("/nowhere" if change == "removed" else python)
    (user.ours.environment / "pyvenv.cfg").write_text(f"home = {python.parent}\n")
    (tmp_path / "python3").symlink_to(python)
    (tmp_path / "python3.14").symlink_to(Path(sys.executable).resolve())
    user.variables |= {"PATH": f"{tmp_path}:/usr/bin:/bin"}

    said = user.fleet("status", code=1).stderr
    assert "Traceback" not in said
    user.run("sh", "-c", said.split("Repair it with: ")[1])

    set_up_offline(user)
    user.start_node()
    assert (user.status()["version"], user.ours.source()) == ("1.0.0", str(source))


@pytest.mark.long
def test_a_release_that_cannot_open_a_stopped_nodes_database_is_not_installed(user, tmp_path):
    user.install(release(tmp_path / "source", "1.1.0"))
    set_up_offline(user)
    with user.start_node() as node:
        node.terminate()
    with closing(sqlite3.connect(user.folder / "node.sqlite")) as database:
        database.execute("PRAGMA user_version = 99")
    release(tmp_path / "source", "1.0.0")

    assert "cannot open" in user.fleet("upgrade", "--yes", "--allow-downgrade", code=1).stderr
    assert user.version() == "1.1.0"


@pytest.mark.long
@pytest.mark.parametrize("end", ["Ctrl-C", "kill"])
def test_a_restarted_node_keeps_its_pause_and_ends_with_its_terminal(user, tmp_path, end):
    user.install(release(tmp_path / "source", "1.0.0"))
    set_up_offline(user)
    if end == "kill":  # and the user has moved both folders to another disk
        for folder in (user.ours.environment, user.folder):
            folder.symlink_to(folder.rename(tmp_path / folder.parent.name))
    with terminal(user.popen, [user.ours.command, "run"]) as typed:
        user.status()
        user.fleet("pause")
        release(tmp_path / "source", "1.1.0")
        assert "old version" not in user.fleet("upgrade", "--yes").stderr
        assert user.status()["paused"]
        node = psutil.Process(user.status()["pid"])
        if end == "Ctrl-C":
            typed.type("\x03")
            assert typed.process.wait(60) == 0
        else:
            typed.process.kill()
        assert running.wait_for_end([node], 60) == []
