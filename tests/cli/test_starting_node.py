"""A node that has no control socket yet is not reported as absent, and a crashed one is."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store.data_folder import FolderInUse, lock_data_dir, lock_early
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.doctor.network import peers
from p2pfleet.system.lock_holder import machine_name
from p2pfleet.ui.pages import status_of
from tests.support.cli.projects import NEW


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "pause",
        "energy",
        "machines remove a",
        "devices remove a",
        "job list",
        "agreement withdraw",
    ],
)
def test_commands_say_that_the_node_is_starting(invoke, home, command, monkeypatch):
    monkeypatch.setattr("p2pfleet.node.project.transitions.PATIENCE_S", 0)
    with lock_data_dir(home):
        result = invoke(*command.split())
    assert (result.exit_code, "is starting" in result.stderr) == (ExitCode.NO_NODE, True)
    assert "No node is running" in invoke("status").stderr


@pytest.mark.parametrize("command", ["machines", "devices list", "project volunteers"])
def test_a_list_of_stored_entries_needs_no_answer(invoke, home, command):
    Path("about.md").write_text("Birds")
    invoke(*NEW, "--closed", "--host", "127.0.0.1")
    with lock_data_dir(home):
        result = invoke(*command.split())
    assert (result.exit_code, "No node answers" in result.stderr) == (0, True), result.stderr


def test_doctor_and_the_dashboard_do_not_offer_to_start_a_second_node(home):
    with lock_data_dir(home):
        assert not peers(CheckContext(home)).advice
        member = Mock(home=home, **{"reader.entry.return_value.error": absence(home)})
    _, shown = status_of(member)
    assert ("starting" in shown["message"], shown["command"]) == (True, "")


def test_a_node_counts_as_starting_before_its_slow_steps(invoke, home, monkeypatch):
    invoke("init", "--profile", "publisher")
    monkeypatch.setattr("p2pfleet.cli.node.run.log_to_stderr", lambda _: None)
    monkeypatch.setattr(
        "p2pfleet.cli.node.run.make_identity", lambda *_: ControlClient(home).call("status")
    )
    assert "is starting" in invoke("run").stderr
    assert "No node is running" in invoke("status").stderr


@contextmanager
def loading(tmp_path, *words, **variables):
    """Run a program called p2pfleet that never gets as far as the lock."""
    script = tmp_path / "p2pfleet.py"
    script.write_text("print(flush=True); input()")
    command, pipe = [sys.executable, script, *words], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=os.environ | variables) as process:
        process.stdout.readline()
        yield
        process.communicate(b"\n")


def test_a_node_counts_as_starting_while_python_loads_it(invoke, home, tmp_path):
    for words in ("run",), ("run", "--data-dir", str(home)), ("run", f"--data-dir={home}"):
        with loading(tmp_path, *words):
            for command in "status", "pause", "job list":
                said = invoke(*command.split()).stderr
                assert ("is starting" in said, "No node" in said) == (True, False), said
            assert not peers(CheckContext(home)).advice
            member = Mock(home=home, **{"reader.entry.return_value.error": absence(home)})
            assert status_of(member)[1]["message"] == "This node is starting."
    for words, variables in (
        (("run", "--data-dir", "other"), {}),
        (("run",), {"P2PFLEET_DATA_DIR": "other"}),
        (("ui",), {}),
    ):
        with loading(tmp_path, *words, **variables):
            assert "No node is running" in invoke("status").stderr


def absence(home):
    with pytest.raises(P2pfleetError) as raised:
        ControlClient(home).call("status")
    return raised.value


@pytest.mark.parametrize("command", ["status", "energy"])
def test_the_advice_allows_for_a_node_that_has_no_lock_yet(invoke, home, command):
    invoke("init", "--profile", "publisher")
    for advice in (invoke(command).stderr, str(peers(CheckContext(home)).advice)):
        assert "If you have just started a node, try again" in advice
        assert "Otherwise start one with: " in advice


def test_only_one_node_takes_over_an_early_lock(home):
    with lock_early(home), lock_data_dir(home), pytest.raises(FolderInUse), lock_data_dir(home):
        pass


@pytest.mark.parametrize("reused", [False, True])
def test_the_lock_file_of_a_crashed_node_is_ignored(invoke, home, reused):
    home.mkdir()
    (home / "lock").write_text(f"{os.getpid() if reused else 2**22 + 1}\n{machine_name()}\n")
    os.utime(home / "lock", (10**9, 10**9))
    assert "No node is running" in invoke("status").stderr
