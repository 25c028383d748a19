"""Draw a sequence of steps from a seed, and play it against real nodes."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tests.e2e.owner import moves, terminal
from tests.e2e.owner.moves import DETACH, MOVES, NO_COLLECT, SAME_COMMAND, Move
from tests.e2e.owner.oracle import Fault
from tests.e2e.owner.program import Program
from tests.e2e.owner.project import COLLEAGUE, OUTPUT, OWNER, Lacking, Project
from tests.e2e.owner.rows import ALL_ROWS, TEXTS, read_table, stored_jobs, stored_results

SEEDS = range(40)
FURTHER_MOVES = 2
BUSY, ALONE = "while volunteers compute", "with the volunteers off"
HOST_DOWN = "with the host and the volunteers off"
UNITS = 24
"""The units of the whole task."""


@dataclass(frozen=True)
class Step:
    name: str
    play: Callable[[Project], object]


@dataclass(frozen=True)
class Plan:
    """Everything that a seed decides. The nodes decide which units are done at each step."""

    seed: int
    publisher: str
    parts: bool
    first: Move
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        size = "several parts" if self.parts else "one part"
        title = f"seed {self.seed}: a task of {size}, published by the {self.publisher}"
        return "\n".join([title, *(f"  {at}. {one.name}" for at, one in enumerate(self.steps, 1))])


# ---- what happens between her commands -------------------------------------------------------


def _compute(laptop: str, percent: int, project: Project) -> None:
    """Let the volunteers work until the hosts have had this share of the rows, and some more."""
    if laptop in ("off", "killed"):
        project.shut_down(signal.SIGINT if laptop == "off" else signal.SIGKILL)
    frozen = project.asleep() if laptop == "asleep" else nullcontext()
    had = len({result.row for result in project.oracle.had})
    rows = min(len(TEXTS), max(had + 1, len(TEXTS) * percent // 100))
    with frozen, project.volunteers_working(quick_units=-((had - rows) * UNITS // len(TEXTS))):
        project.await_rows(rows)


def _computing(laptop: str, percent: int) -> Step:
    name = f"volunteers compute up to {percent} % while the publisher is {laptop}"
    return Step(name, partial(_compute, laptop, percent))


def _crash_host(project: Project) -> None:
    with project.volunteers_working():
        project.stop(project.host, number=signal.SIGKILL)
        project.boot(project.host)


def _crash_volunteer(project: Project) -> None:
    with project.volunteers_working():
        project.stop(project.volunteers[-1], number=signal.SIGKILL)
        project.boot(project.volunteers[-1])


def _run_node(project: Project) -> None:
    project.end(project.waiting)
    project.boot(project.publisher)


_EVENTS = (
    Step("the host is killed, and restarts", _crash_host),
    Step("a volunteer is killed, and restarts", _crash_volunteer),
    Step("the publisher is killed", lambda project: project.shut_down(signal.SIGKILL)),
    Step("the publisher starts a node", _run_node),
)
TERMINAL = (
    Step("Ctrl-C in the task's command", terminal.interrupt),
    Step("Ctrl-Z in the task's command, and fg", terminal.suspend),
    Step("two commands start at once", terminal.start_two_commands),
    Step("a local task on the same input", terminal.run_local_task),
)


# ---- drawing ---------------------------------------------------------------------------------


def _make(move: Move, circumstance: str, project: Project) -> None:
    if circumstance in (ALONE, HOST_DOWN, NO_COLLECT):  # or their copies would hide a loss
        project.stop(*project.volunteers)
    if circumstance == HOST_DOWN:
        project.stop(project.host, number=signal.SIGKILL)
    earlier = len(project.commands)
    is_busy = circumstance == BUSY
    with project.volunteers_working() if is_busy else nullcontext(), suppress(Lacking):
        move.play(project, *[NO_COLLECT][: circumstance == NO_COLLECT])
        ran = [{*command.words} for _, command, _ in project.commands[earlier:]]
        assert any(words >= {*move.line.split()} for words in ran), f"{move} has not run its line"
    project.boot(project.host)


def step_of(move: Move, circumstance: str = "") -> Step:
    return Step(f"{move} {circumstance}".strip(), partial(_make, move, circumstance))


def _circumstance(move: Move, chance: random.Random) -> str:
    """Draw rarely what lets a command announce a loss, since the test then accepts that loss."""
    weights = {
        "": 2,
        ALONE: 2,
        BUSY: 4,
        HOST_DOWN: 0 if move.needs_host else 2,
        NO_COLLECT: 2 if move.collects else 0,
    }
    return chance.choices(list(weights), list(weights.values()))[0]


def _first_move(seed: int) -> tuple[Move, list[str]]:
    """Return the move that meets uncollected results, and its possible circumstances.

    The first seeds take each move in turn. The others take a move that cannot collect.
    """
    if seed < len(MOVES):
        return MOVES[seed], [ALONE, BUSY]
    collecting = [move for move in MOVES if move.collects]
    move = collecting[(seed - len(MOVES)) % len(collecting)]
    return move, [NO_COLLECT if move.needs_host or seed % 2 else HOST_DOWN]


def draw(seed: int) -> Plan:
    """Return the seed's moves, with one step of ``TERMINAL`` after the first results."""
    plan, chance = draw_moves(seed), random.Random(f"terminal {seed}")
    steps = list(plan.steps)
    computed = next(at for at, one in enumerate(steps) if one.name.startswith("volunteers compute"))
    steps.insert(chance.randint(computed + 2, len(steps)), chance.choice(TERMINAL))
    return replace(plan, steps=tuple(steps))


def draw_moves(seed: int) -> Plan:
    chance = random.Random(seed)
    first, circumstances = _first_move(seed)
    is_own = OWNER in first.publishers and (COLLEAGUE not in first.publishers or seed % 5 != 4)
    publisher = OWNER if is_own else COLLEAGUE
    possible = [move for move in MOVES if publisher in move.publishers]
    is_task = first.command in ("embed", "classify")  # it replaces only one with an output
    percent = chance.choice([30, 60, 100])
    steps = [Step("the publisher starts a node", _run_node)] if chance.random() < 0.2 else []
    steps += [
        step_of(DETACH if chance.random() < 0.4 and not is_task else SAME_COMMAND),
        _computing(chance.choice(["off", "killed"]), percent),
        step_of(first, chance.choice(circumstances)),
    ]
    for move in chance.sample(possible, FURTHER_MOVES):
        if chance.random() < 0.5:
            steps.append(chance.choice(_EVENTS))
        if percent < 100 and chance.random() < 0.6:
            percent = min(100, percent + chance.choice([30, 70]))
            laptop = chance.choice(["off", "killed", "asleep", "asleep", "on"])
            steps += [step_of(SAME_COMMAND), _computing(laptop, percent)]
        steps.append(step_of(move, _circumstance(move, chance)))
    return Plan(seed, publisher, chance.random() < 0.5, first, tuple(steps))


# ---- playing ---------------------------------------------------------------------------------


def _last_table(project: Project) -> frozenset[int]:
    """Get the table as the manual says, while nobody computes, and return its rows.

    The same command writes it if every row has a result. Otherwise it would wait for volunteers, so
    she cancels the task and writes what it has.
    """
    project.stop(*project.volunteers)
    moves.embed("", project)
    command, folder = project.waiting, project.folder / project.publisher

    def lacks_rows() -> bool:
        active = stored_jobs(folder, "active")
        at_host = {one.row for one in project.results_at_host() if one.job in active}
        return at_host | {one.row for one in stored_results(folder).voted} != ALL_ROWS

    since = time.monotonic()
    # Cancelling is right at any time. The wait only gives the usual way its turn.
    project.wait(
        "the table", lambda: command.ended or lacks_rows() or time.monotonic() > since + 20
    )
    if command.code == 0:
        return read_table(project.folder / OUTPUT).right
    moves.job("cancel", project)
    project.end(command)
    moves.job("results --output last.parquet", project)
    file = project.folder / "last.parquet"
    return read_table(file).right if file.exists() else frozenset()


def play(plan: Plan, program: Program, folder: Path) -> list[Fault]:
    """Return the faults that a plan brings out. The commands' output is in ``folder / "logs"``."""
    with closing(Project(program, folder, plan.publisher, plan.parts)) as project:
        oracle = project.oracle
        project.create()
        for number, step in enumerate(plan.steps, 1):
            oracle.step = f"{number} ({step.name})"
            print(f"{time.strftime('%X')} step {oracle.step}; hosts had {len(oracle.had)} results")
            step.play(project)
            project.inspect()
        oracle.step = "last (she gets her table)"
        print(f"{time.strftime('%X')} step {oracle.step}; hosts had {len(oracle.had)} results")
        table = _last_table(project)
        project.inspect()
        project.shut_down()
        project.read_reports()
    print(
        f"{time.strftime('%X')} {len(table)} rows; told of {[one.rows for one in oracle.notices]}"
    )
    assert oracle.had, "no host has had a result from volunteers, so nothing was checked"
    return oracle.faults + oracle.losses(table)
