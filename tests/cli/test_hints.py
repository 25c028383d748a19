"""Suggested commands select the data folder that the user named, and run as printed."""

from __future__ import annotations

import ast
import pickle
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import p2pfleet
from p2pfleet.cli.hints import command, rendered, takes_network, without_commands
from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.node.data_dir import DataDir
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, JOB, NETWORK, SUBMITTED, job, serving
from tests.support.cli.machine import printed

FOLDER = DataDir(Path("/my data"), None)


SOURCE = {
    path.relative_to(Path(p2pfleet.__file__).parent).as_posix(): path.read_text("utf-8")
    for path in Path(p2pfleet.__file__).parent.rglob("*.py")
}
# Advice that names a command for another machine or folder, or one that has already run.
NOT_FOR_THIS_FOLDER = (
    "Ask the project's owner",
    "The network's owner makes one",
    "on that machine",
    "on the publisher's machine",
    "On each host",
    "Elsewhere, ",
    "' wrote",
    "` wrote",
    "' printed",
    "written by",
    "page from",
    "--data-dir",
    "--help",
    "Run a node with",
    "Create a closed network",
    "To help that project too",
    "for an invitation",
    "shows a node's id",
    "once the owner has written",
    "can still produce",
    "For texts, use",
)


def calls(*names: str) -> Iterator[tuple[str, ast.Call]]:
    for file, text in SOURCE.items():
        if any(f"{name}(" in text for name in names):
            for node in ast.walk(ast.parse(text)):
                if isinstance(node, ast.Call) and ast.unparse(node.func) in names:
                    yield f"{file}:{node.lineno}", node


def literal(node: ast.expr) -> str:
    """Return a string literal's text, with ``<expression>`` for each interpolation."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(literal, node.values))
    if isinstance(node, ast.FormattedValue):
        return f"<{ast.unparse(node.value)}>"
    return str(node.value) if isinstance(node, ast.Constant) else ""


def options_of(line: str) -> set[str]:
    """Return the options of the command that ``line`` starts with."""
    found = cli
    for word in line.split():
        if isinstance(found, click.Group):
            found = found.get_command(click.Context(found), word) or found
    return {name for one in found.params for name in one.opts}


def test_only_suggested_commands_get_the_options() -> None:
    advice = suggest("Run '{}' here, and 'p2pfleet peers' there.", "job cancel ab")
    assert rendered(advice, FOLDER) == (
        "Run 'p2pfleet job cancel ab --data-dir '/my data'' here, and 'p2pfleet peers' there."
    )
    assert rendered("See 'p2pfleet job list' {}.", FOLDER) == "See 'p2pfleet job list' {}."
    assert rendered(suggest("{}", "run --data-dir x"), FOLDER) == "p2pfleet run --data-dir x"


def test_a_program_reads_and_replaces_advice_as_text() -> None:
    error = P2pfleetError("No job.", "Look: " + suggest("{}", "job list") + ".")
    assert str(error) == "No job. Look: p2pfleet job list."
    assert pickle.loads(pickle.dumps(error)).suggestion == error.suggestion
    error.advice += " Or not."
    assert error.advice == "Look: p2pfleet job list. Or not."


def test_every_suggestion_is_a_command_that_takes_the_options() -> None:
    found = list(calls("suggest"))
    assert len(found) > 50
    for where, call in found:
        text, *commands = map(literal, call.args)
        assert text.count("{}") == len(commands), where
        for line in commands:
            if line != "project <listing>":
                needed = {"--data-dir"} | ({"--network"} if takes_network(line) else set())
                assert needed <= options_of(re.sub("<.*?>", "", line)), where


def test_no_error_suggests_a_command_for_this_folder_as_plain_text() -> None:
    plain = [
        f"{where}: {text}"
        for where, call in calls("P2pfleetError", "usage_error", "ConfigError", "Finding")
        for text in map(literal, call.args[1:])
        if "<folder_option(" not in text and not any(one in text for one in NOT_FOR_THIS_FOLDER)
        for line in re.findall(r"p2pfleet ([a-z][a-z -]*)", text)
        if "--data-dir" in options_of(line)
    ]
    assert plain == []


@pytest.mark.parametrize("words", ["project list", "leave birds", "project show"])
def test_project_commands_suggest_joining_into_the_same_folder(
    invoke: Invoke, tmp_path: Path, words: str
) -> None:
    done = invoke(*words.split(), "--data-dir", tmp_path / "other")
    assert f"p2pfleet join LINK --data-dir {tmp_path / 'other'}" in done.stdout + done.stderr


def test_every_error_that_asks_for_a_report_says_where() -> None:
    asking = {
        f"{file}: {found[0]}": bool(re.search("WHERE_TO_REPORT|manual SECURITY", found[1]))
        for file, text in SOURCE.items()
        if "eport " in text
        for found in re.finditer(
            r"\b[Rr]eport (?:it|this|the log)\b(?=.*[^\"]\"[,)]?\n)(.*\n.*)", text
        )
    }
    assert len(asking) > 5
    assert [where for where, says in asking.items() if not says] == []


def test_privacy_names_commands_for_the_same_folder(invoke: Invoke, tmp_path: Path) -> None:
    shown = " ".join(invoke("privacy", "--data-dir", "/x").stdout.split())
    assert "'p2pfleet pause --data-dir /x' stops it" in shown


def test_the_default_folder_needs_no_option(home: Path) -> None:
    assert command(DataDir(home, None), "verify", Path("-a b")) == "p2pfleet verify './-a b'"


def test_a_folder_that_has_not_joined_its_network_needs_the_network_file(
    invoke: Invoke, tmp_path: Path
) -> None:
    save_network(tmp_path / "my net.toml", NETWORK)
    error = document(invoke("status", "--network", "my net.toml", "--data-dir", "a b", "--json"))
    assert printed(error["error"]["advice"], "run") == [
        "run", "--data-dir", str(tmp_path / "a b"), "--network", str(tmp_path / "my net.toml"),
    ]  # fmt: skip


def test_printed_commands_reach_the_same_node(invoke: Invoke, tmp_path: Path) -> None:
    def refuse(_: object) -> None:
        raise P2pfleetError("It is not over.", suggest("Cancel it: {}", f"job cancel {JOB}"))

    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")
    there = ("--data-dir", tmp_path / "it's here")
    submit = ("submit", "model.onnx", "in.npz", *there)
    with serving(tmp_path / "it's here") as node:
        node.answers["remove"] = refuse
        assert invoke(*printed(invoke("job", "remove", JOB, *there).stderr, "job")).exit_code == 0
        watch = printed(invoke(*submit).stderr, "job watch")
        node.answers["job"] = lambda _: DONE
        assert invoke(*watch).exit_code == 0
        assert invoke(*printed(invoke(*submit, "--wait").stderr, "job results")).exit_code == 0
        node.answers["job"] = lambda _: job(state="completed", open=0, settled=9, failed=1)
        node.answers["retry"] = lambda _: SUBMITTED
        invoke(*printed(invoke(*submit, "--wait").stderr, "job retry"))
    assert node.of("cancel") == [{"job": JOB, "collect": True, "wait": False}]
    assert Path(node.of("results")[0]["output"]).parent == tmp_path / f"results-{JOB[:12]}"
    assert node.of("retry") == [{"job": JOB[:12], "changes": {}}]


def test_advice_for_a_deleted_folder_is_dropped() -> None:
    advice = suggest("Use --split 0:10. See '{}'. See p2pfleet submit --help.", "job list")
    assert without_commands(advice) == "Use --split 0:10. See p2pfleet submit --help."
