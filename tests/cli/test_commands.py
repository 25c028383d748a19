"""Test every command's help, JSON, exit codes, errors without tracebacks, and quick start-up."""

from __future__ import annotations

import logging
import os
import re
import resource
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.shell_completion import ShellComplete

from p2pfleet.cli.main import cli
from p2pfleet.cli.output import table
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.amounts import duration
from p2pfleet.node.logs import clean, log_to_file, log_to_stderr, logged_aside
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import JOB, FakeNode

HEAVY = ("libp2p", "trio", "numpy", "onnxruntime", "rich", "nacl", "sqlite3", "psutil")


def all_commands() -> list[tuple[str, ...]]:
    def below(command: click.Command, path: tuple[str, ...]) -> list[tuple[str, ...]]:
        if not isinstance(command, click.Group):
            return [path]
        context = click.Context(command)
        found = []
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            found += below(inner, (*path, name))
        return found

    return below(cli, ())


COMMANDS = all_commands()


def test_the_commands_are_those_that_scripts_rely_on() -> None:
    assert {" ".join(path) for path in COMMANDS} == {
        "profile", "work gpu", "work trust", "work untrust", "work beside",
        "init", "config check", "network create", "network show", "network require",
        "project require",
        "network members add", "network members remove", "network members list",
        "network members workers",
        "network invite", "network join", "network add-bootstrap", "run",
        "network new", "service install", "service start", "service status", "service stop",
        "service uninstall", "upgrade", "uninstall",
        "telemetry setup",
        "telemetry watch",
        "doctor", "manual", "identity show", "identity export", "identity import",
        "status", "ui", "pause", "finish", "resume", "work allow", "work deny",
        "work share", "work strangers", "work subjects", "work reset", "agreement accept",
        "agreement withdraw", "embed", "classify", "entities", "train", "transcribe",
        "rerank", "convert", "submit", "job list", "job show", "job watch",
        "job results", "job report", "job retry", "job cancel", "job remove", "unit run", "verify",
        "unit show",
        "job pause", "job resume", "job set",
        "cache list", "cache remove",
        "generate", "peers", "reputation", "credit",
        "energy", "policy preview", "policy programs", "privacy",
        "machines list", "machines add", "machines remove",
        "devices list", "devices pair", "devices remove",
        "project new", "project update", "project show", "project serve", "project export",
        "project install-command",
        "project replace-key", "project add-recovery", "project recover",
        "project host", "project volunteers", "project ban", "project unban", "project bans",
        "project list", "project share", "join", "leave", "identity renew", "testnet up",
        "testnet run", "testnet status", "testnet down", "testnet node", "demo", "sim",
        "testnet drive", "testnet park", "testnet kill", "testnet restart",
    }  # fmt: skip


def test_the_overview_says_of_each_command_what_its_own_help_says(invoke: Invoke) -> None:
    told = " ".join(invoke("--help-all").stdout.split())
    context = click.Context(cli)
    for name in cli.list_commands(context):
        command = cli.get_command(context, name)
        assert command is not None
        assert command.hidden or f" {name} {command.get_short_help_str(500)} " in told


def listed_in(text: str) -> dict[str, list[str]]:
    sections = re.findall(r"(?m)^(\w[\w ]*):\n((?: .*\n)+)", text)
    return {
        title: re.findall(r"(?m)^  (\S+)", rows)
        for title, rows in sections
        if title not in ("Options", "Exit codes")
    }


def test_the_full_overview_lists_every_command_once_under_its_users(invoke: Invoke) -> None:
    groups = listed_in(invoke("--help-all").stdout)
    assert [(title, names[0]) for title, names in groups.items()] == [
        ("Volunteer", "join"), ("Publish", "demo"), ("Run a project", "project"),
        ("Develop", "unit"),
    ]  # fmt: skip
    listed = [name for names in groups.values() for name in names]
    assert sorted(listed) == sorted({path[0] for path in COMMANDS} | set(cli.commands))


def test_the_help_lists_the_common_commands_and_says_where_the_others_are(invoke: Invoke) -> None:
    told = invoke("--help").stdout
    assert listed_in(told) == {
        "Volunteer": ["join", "status", "ui", "pause", "resume", "doctor", "manual"],
        "Publish": ["demo", "embed", "classify", "transcribe", "generate", "job"],
        "Run a project": ["project"],
    }
    assert "'p2pfleet --help-all'" in told
    assert "130  interrupted" in invoke("--help-all").stdout


def test_the_shell_completes_every_name_but_the_replaced_ones() -> None:
    def completed(*words: str) -> set[str]:
        shell = ShellComplete(cli, {}, "p2pfleet", "_P2PFLEET_COMPLETE")
        return {one.value for one in shell.get_completions(list(words[:-1]), words[-1])}

    assert completed("") == {path[0] for path in COMMANDS} - {"kept"}
    assert completed("cache", "") == {"list", "remove"}
    assert "--help-all" in completed("frobnicate", "--")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("stauts", ["status"]), ("unistall", ["uninstall"]), ("JOBS", ["job"]), ("keptt", []),
        ("start", ["run", "service start"]), ("stop", ["pause", "service stop"]), ("Run", ["run"]),
        ("update", ["upgrade", "project update"]), ("invite", ["network invite"]),
        ("host", ["project host"]), ("new", ["project new", "network new"]),
    ],
)  # fmt: skip
def test_a_mistyped_command_gets_a_suggestion(invoke: Invoke, typed: str, meant: list[str]) -> None:
    advice = document(invoke(typed, "--json"))["error"]["advice"]
    assert re.findall(r"(?:Did you mean|or) '(.+?)'", advice) == meant
    assert "--help-all" in advice


def test_no_group_cuts_the_summary_of_a_command(invoke: Invoke) -> None:
    for group in sorted({path[:-1] for path in COMMANDS} - {()}):
        assert "..." not in invoke(*group, "--help").stdout.split("Commands:")[1]


@pytest.mark.parametrize("command", ["embed", "work", "network members list"])
def test_an_option_without_its_value_points_to_its_command(invoke: Invoke, command: str) -> None:
    assert f"'p2pfleet {command} --help'" in invoke(*command.split(), "--data-dir").stderr


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_every_command_documents_json_and_its_exit_codes(
    invoke: Invoke, path: tuple[str, ...]
) -> None:
    result = invoke(*path, "--help")
    assert result.exit_code == 0
    assert "--json" in result.stdout
    if path != ("testnet", "node"):
        assert "Exit codes:" in result.stdout
        assert "  130  interrupted" in result.stdout


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_a_wrong_option_is_one_document_and_exit_code_2(
    invoke: Invoke, path: tuple[str, ...]
) -> None:
    result = invoke(*path, "--no-such-option", "--json")
    assert result.exit_code == ExitCode.USAGE
    error = document(result)["error"]
    assert error["code"] == ExitCode.USAGE
    assert "--no-such-option" in error["message"]
    assert "--help" in error["advice"]
    assert result.stderr.startswith("error: ")
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    "args",
    [
        ("status",),
        ("pause",),
        ("finish",),
        ("resume",),
        ("peers",),
        ("reputation",),
        ("job", "list"),
        ("job", "show", JOB),
        ("job", "watch", JOB),
        ("job", "cancel", JOB),
        ("job", "retry", JOB),
        ("job", "remove", JOB),
        ("job", "results", JOB, "--output", "out"),
    ],
    ids=" ".join,
)
def test_without_a_node_every_command_that_needs_one_says_how_to_start_it(
    invoke: Invoke, home: Path, args: tuple[str, ...]
) -> None:
    result = invoke(*args, "--json")
    assert result.exit_code == ExitCode.NO_NODE
    error = document(result)["error"]
    assert error["code"] == ExitCode.NO_NODE
    assert str(home) in error["message"]
    assert ("--network or --data-dir" if args[0] == "job" else "p2pfleet run") in error["advice"]
    assert not home.exists()


def test_an_unknown_command_is_a_usage_error(invoke: Invoke) -> None:
    result = invoke("frobnicate")
    assert result.exit_code == ExitCode.USAGE
    assert "frobnicate" in result.stderr
    assert result.stdout == ""


def test_no_command_at_all_shows_what_there_is(invoke: Invoke) -> None:
    result = invoke()
    assert result.exit_code == ExitCode.USAGE
    assert "embed" in result.stderr


def test_a_bug_is_one_line_that_asks_for_a_report(
    invoke: Invoke, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr("p2pfleet.cli.node.control.works_on_text", lambda _: {}["a bug"])
    result = invoke("status", "--json")
    assert result.exit_code == ExitCode.FAILED
    assert "Traceback" not in result.stderr
    error = document(result)["error"]
    assert "KeyError" in error["message"]
    assert "--debug" in error["advice"]
    assert "issue tracker" in error["advice"]

    shown = invoke("status", "--debug")
    assert shown.exit_code == ExitCode.FAILED
    assert "Traceback" in shown.stderr


@pytest.mark.parametrize("in_file", [False, True])
def test_a_nodes_log_gets_the_traceback_of_a_bug(invoke, node, monkeypatch, tmp_path, in_file):
    def fails_later(_):
        log_to_file(log, "error") if in_file else log_to_stderr("error")
        return {}["a bug"]

    log = tmp_path / "node.log"
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr("p2pfleet.node.logs._set_levels", lambda _: None)
    monkeypatch.setattr("p2pfleet.cli.node.control.works_on_text", fails_later)
    result = invoke("status", "--json")
    logging.getLogger().handlers[0].close()
    assert "in fails_later" in (log.read_text() if in_file else result.stderr)
    assert ("Traceback" in result.stderr) != in_file
    place = f"in {log}" if in_file else "above"
    assert f"traceback {place}." in document(result)["error"]["advice"]


def test_the_node_s_own_errors_keep_their_code(invoke: Invoke, node: FakeNode) -> None:
    from tests.cli.fake_node import Refusal

    def refuse(_: object) -> object:
        raise Refusal("The store is damaged.", "Restore it.", ExitCode.DAMAGED)

    node.answers["status"] = refuse
    result = invoke("status")
    assert result.exit_code == ExitCode.DAMAGED
    assert result.stderr == "error: The store is damaged. Restore it.\n"


def test_what_strangers_wrote_cannot_steer_the_terminal(invoke: Invoke, node: FakeNode) -> None:
    node.answers["peers"] = lambda _: [
        {
            "peer": "\x1b[2J\x1b]0;owned\x07", "address": "a\nb", "roles": ["volunteer"],
            "slots": 1, "software": "\x9b31m\u202e", "agreed": 0, "contradicted": 0, "score": 0.5,
            "grade": "\x1b[2J", "numeric_class": "\x07", "onnxruntime": "\n",
        }
    ]  # fmt: skip
    result = invoke("peers")
    assert result.exit_code == 0
    assert len(result.stdout.splitlines()) == 2
    assert all(line.isprintable() for line in result.stdout.splitlines())
    assert document(invoke("peers", "--json"))[0]["peer"].startswith("\x1b")


def test_tables_time_spans_and_control_characters_are_readable() -> None:
    assert table(("peer", "n"), [("ab", 5), ("c", 12)]) == ["peer   n", "ab     5", "c     12"]
    assert [duration(s) for s in (0.2, 59.6, 3599, 7300, 200_000)] == [
        "0 s", "1 min 0 s", "59 min 59 s", "2 h 1 min", "2 d 7 h",
    ]  # fmt: skip
    assert clean("a\x1b\n\u200bé") == "a\\x1b\\x0a\\x200bé"


def run_measured(code: str) -> tuple[float, str]:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return cpu_s, done.stdout


def test_the_command_line_stays_thin(latency) -> None:
    """No help and no command that only talks to a node may import what is heavy."""
    code = f"""
import sys
from p2pfleet.cli.main import cli
for args in (["--help"], ["submit", "--help"], ["status", "--data-dir", "/nonexistent"],
             ["testnet", "status", "--dir", "/nonexistent"], ["submit", "a", "b"],
             ["embed", "--help"], ["job", "--help"]):
    try:
        cli.main(args)
    except SystemExit:
        pass
print("HEAVY", [name for name in {HEAVY!r} if name in sys.modules])
"""
    cpu_s, out = run_measured(code)
    assert out.splitlines()[-1] == "HEAVY []"
    help_s, _ = run_measured("from p2pfleet.cli.main import cli\ncli.main(['--help'])")
    print(f"\n--help: {help_s:.2f} s CPU; these commands in one process: {cpu_s:.2f} s CPU")
    latency(help_s, 3)


def test_a_reader_that_leaves_early_causes_no_noise(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-m", "p2pfleet.cli.main", "--help"],
        stdout=writer, stderr=subprocess.PIPE, text=True, timeout=60, check=False,
    )  # fmt: skip
    os.close(writer)
    assert done.returncode == ExitCode.FAILED
    assert done.stderr == ""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_a_log_on_a_full_disk_prints_no_traceback(tmp_path, capsys):
    (tmp_path / "node.log").symlink_to("/dev/full")
    with logged_aside(tmp_path / "node.log", "info"):
        logging.getLogger("p2pfleet").warning("the disk is full")
    assert not capsys.readouterr().err
