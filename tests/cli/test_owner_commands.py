"""The sequences of ``tests/e2e/owner`` know every command of the command line."""

import click
import pytest

from p2pfleet.cli.main import cli
from tests.e2e.owner.commands import unaccounted, unknown
from tests.e2e.owner.moves import MOVES
from tests.e2e.owner.sequence import SEEDS, TERMINAL, draw


def test_every_command_and_option_is_drawn_or_marked_harmless():
    assert unaccounted(cli) == [], "see tests/e2e/owner/commands.py"


def test_all_that_is_drawn_or_marked_exists():
    assert unknown(cli) == []


def test_a_new_command_or_option_is_noticed(monkeypatch: pytest.MonkeyPatch):
    job = cli.get_command(click.Context(cli), "job")
    cancel = job.commands["cancel"]
    monkeypatch.setitem(job.commands, "purge", click.Command("purge"))
    monkeypatch.setattr(cancel, "params", [*cancel.params, click.Option(["--all"])])
    assert unaccounted(cli) == ["job cancel --all", "job purge"]


def test_each_move_is_the_first_of_some_seed():
    assert {draw(seed).first for seed in SEEDS} == set(MOVES)


def test_the_steps_depend_only_on_the_seed():
    plans = [str(draw(seed)) for seed in SEEDS]
    assert plans == [str(draw(seed)) for seed in SEEDS]
    for drawn in ("several parts", "colleague", "asleep", "killed", "the host and", "--no-collect"):
        assert sum(drawn in plan for plan in plans) >= 3, drawn
    for step in TERMINAL:
        assert sum(step.name in plan for plan in plans) >= 5, step.name
