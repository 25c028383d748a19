"""Suggested commands select the data folder that the user named, and run as printed."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from p2pfleet.cli.hints import FOLDER_COMMANDS, command, with_place, without_folder_commands
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.node.data_dir import DataDir
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, JOB, NETWORK, Refusal, job, serving

FOLDER = DataDir(Path("/my data"), None)


def printed(text: str, start: str) -> list[str]:
    """Return the arguments of the command in ``text`` that begins with ``start``."""
    found = re.search(rf"p2pfleet ({start}.*?)(?:   |$)", text, re.MULTILINE)
    assert found, text
    return shlex.split(found[1])


@pytest.mark.parametrize(
    ("text", "completed"),
    [
        ("See `p2pfleet job list`.", "See `p2pfleet job list --data-dir '/my data'`."),
        ("First: p2pfleet job cancel ab", "First: p2pfleet job cancel --data-dir '/my data' ab"),
        (
            "a: p2pfleet run   b: p2pfleet status --data-dir x",
            "a: p2pfleet run --data-dir '/my data'   b: p2pfleet status --data-dir x",
        ),
        ("See p2pfleet work --help.", None),
        ("there: p2pfleet work allow PEER", None),
        ("('p2pfleet peers' on one of them)", None),
        ("a job named p2pfleet run", None),
        ("Start one: p2pfleet testnet up", None),
    ],
)
def test_only_commands_for_this_folder_are_completed(text: str, completed: str | None) -> None:
    assert with_place(text, FOLDER) == (completed or text)


def test_the_default_folder_needs_no_option(home: Path) -> None:
    assert command(DataDir(home, None), "verify", Path("-a b")) == "p2pfleet verify './-a b'"


@pytest.mark.parametrize("name", FOLDER_COMMANDS)
def test_every_completed_command_takes_both_options(invoke: Invoke, name: str) -> None:
    shown = invoke(*name.split(), "--help").stdout
    assert "--data-dir" in shown
    assert "--network" in shown


def test_a_folder_that_has_not_joined_its_network_needs_the_network_file(
    invoke: Invoke, tmp_path: Path
) -> None:
    save_network(tmp_path / "my net.toml", NETWORK)
    error = document(invoke("status", "--network", "my net.toml", "--data-dir", "a b", "--json"))
    assert printed(error["error"]["advice"], "run") == [
        "run", "--network", str(tmp_path / "my net.toml"), "--data-dir", str(tmp_path / "a b"),
    ]  # fmt: skip


def test_printed_commands_reach_the_same_node(invoke: Invoke, tmp_path: Path) -> None:
    def refuse(_: object) -> None:
        raise Refusal("It is not over.", f"Cancel it: p2pfleet job cancel {JOB}", ExitCode.FAILED)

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
        node.answers["retry"] = lambda _: {"job": JOB}
        invoke(*printed(invoke(*submit, "--wait").stderr, "job retry"))
    assert node.of("cancel") == [{"job": JOB}]
    assert node.of("results")[0]["output"] == str(tmp_path / f"results-{JOB[:12]}")
    assert node.of("retry") == [{"job": JOB[:12], "changes": {}}]


def test_advice_for_a_deleted_folder_is_dropped() -> None:
    advice = "Use --split 0:10. See 'p2pfleet job list'. See p2pfleet submit --help."
    assert without_folder_commands(advice) == "Use --split 0:10. See p2pfleet submit --help."
