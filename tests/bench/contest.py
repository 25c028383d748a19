"""Contestants take turns at the same work: p2pfleet, plain processes, and what people would use.

In every round each of them has its turn, in an order that moves on by one: whatever else the
machine does hits all alike. Who is not on turn does not run, but for p2pfleet's nodes, which idle.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
from loads import Load
from own_load import OwnNetwork, Run

from p2pfleet.core.errors import P2pfleetError

CHECKOUT = Path(__file__).parents[2]
PLAIN_2, PLAIN_4 = "2 plain processes", "4 plain processes"
SANDBOXES = "4 sandboxes without nodes"
OURS, NATS = "ours (whole job)", "NATS"
PEERS = {
    name: CHECKOUT / ".cache" / folder / "bin" / "python"
    for name, folder in {
        NATS: "peers",
        "loky": "peers",
        "Dask": "peers",
        "hivemind": "hivemind",
    }.items()
}
"""With the interpreter of the environment that ``make peers`` makes for each."""
WARM_UNITS = 16
PATIENCE_S = 900.0
END_S = 20.0


@dataclass(frozen=True)
class Pace:
    """Executions a second by the clock, and processor milliseconds for each, of all processes."""

    rate: float
    cpu_ms: float

    @classmethod
    def of(cls, run: Run) -> Pace:
        return cls(2 * run.rate, run.cpu_ms / 2)


def middle(name: str) -> str:
    """Under which name the middle half of our jobs stands, beside the whole."""
    return f"{name.removesuffix(' (whole job)')} (mid-job)"


@dataclass
class Outcome:
    """The paces of all rounds by contestant, why some are missing, and what our jobs took."""

    paces: dict[str, list[Pace]] = field(default_factory=dict)
    runs: dict[str, list[Run]] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)

    def rates(self, name: str) -> tuple[float, ...]:
        return tuple(pace.rate for pace in self.paces[name])

    def cpu_ms(self, name: str) -> tuple[float, ...]:
        return tuple(pace.cpu_ms for pace in self.paces[name])


def contest(
    networks: Mapping[str, OwnNetwork],
    load: Load,
    units_for: Callable[[str], int],
    rounds: int,
    note: Callable[[str], None],
) -> Outcome:
    """Each unit is executed twice by everybody. A peer that fails is out, and the outcome says why.

    ``networks`` are ours, by the names under which they take part; ``units_for`` says how many
    units each gets. Raises :class:`P2pfleetError` if one of them fails, or the plain processes.
    """
    outcome = Outcome()
    names = [*PEERS, PLAIN_2, *networks, PLAIN_4]  # ours between its limits
    for name, python in PEERS.items():
        if not python.exists():
            outcome.problems[name] = "not installed (make peers)"
    with tempfile.TemporaryDirectory(prefix="p2pfleet-contest-") as folder:
        model, few = load.write(Path(folder), WARM_UNITS)
        for network in networks.values():
            network.run(load, WARM_UNITS, seed=rounds)
        for turn in range(rounds):
            for name in names[turn % len(names) :] + names[: turn % len(names)]:
                if name in outcome.problems:
                    continue
                note(f"{load.name}, round {turn + 1} of {rounds}: {name}")
                units = units_for(name)
                try:
                    if name in networks:
                        run = networks[name].run(load, units, seed=turn)
                        if run.settled < units:
                            raise P2pfleetError(
                                f"Only {run.settled} of {units} units were settled."
                            )
                        outcome.runs.setdefault(name, []).append(run)
                        outcome.paces.setdefault(middle(name), []).append(Pace.of(run))
                        pace = Pace.of(run.whole)
                    else:
                        with contestant(name, model, load.shape[0]) as measure:
                            measure(few, WARM_UNITS)
                            pace = measure(load.write(Path(folder), units)[1], units)
                except (P2pfleetError, OSError, psutil.Error) as error:
                    if name not in PEERS:
                        raise
                    outcome.problems[name] = str(error)
                    outcome.paces.pop(name, None)
                    continue
                outcome.paces.setdefault(name, []).append(pace)
    return outcome


def ceilings(load: Load, units: int, turns: int) -> Outcome:
    """Plain processes and bare sandboxes in many short turns of so many units each.

    They differ by a few per cent, and a shared machine by more from one minute to the next. Only
    the processor time of such short turns means something.
    """
    outcome = Outcome()
    with tempfile.TemporaryDirectory(prefix="p2pfleet-contest-") as folder, ExitStack() as stack:
        model, inputs = load.write(Path(folder), units)
        measures = {
            name: stack.enter_context(contestant(name, model, load.shape[0]))
            for name in (PLAIN_4, PLAIN_2, SANDBOXES)
        }
        for measure in measures.values():
            measure(inputs, units)
        for _ in range(turns):
            for name, measure in measures.items():
                outcome.paces.setdefault(name, []).append(measure(inputs, units))
    return outcome


@contextmanager
def contestant(name: str, model: Path, rows: int) -> Iterator[Callable[[Path, int], Pace]]:
    """A contestant of ``contestants.py``, to be called with a file of inputs and its units.

    It has ``PATIENCE_S`` seconds for everything. Raises :class:`P2pfleetError` if it fails.
    """
    with tempfile.TemporaryFile() as log:
        python = PEERS.get(name, sys.executable)
        process = subprocess.Popen(
            [python, "-m", "tests.bench.contestants", name],
            cwd=CHECKOUT,
            env=os.environ | {"PYTHONPATH": str(CHECKOUT), "P2PFLEET_BENCH_MODEL": str(model)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        )  # fmt: skip
        assert process.stdin is not None
        assert process.stdout is not None
        stdin, stdout = process.stdin, process.stdout

        def end() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        def answer() -> str:
            if line := stdout.readline():
                return line
            process.wait()
            log.seek(0)
            said = log.read().decode("utf-8", "replace").strip().rpartition("\n")[2][:300]
            raise P2pfleetError(f"{name} failed: {said or f'not done in {PATIENCE_S:.0f} s'}")

        def measure(inputs: Path, units: int) -> Pace:
            print(inputs, rows, file=stdin, flush=True)
            answer()
            before = cpu_s(process.pid)
            print(file=stdin, flush=True)
            seconds = float(answer())
            spent = cpu_s(process.pid) - before
            return Pace(2 * units / seconds, spent * 1000 / (2 * units))

        watch = threading.Timer(PATIENCE_S, end)
        watch.start()
        try:
            answer()
            yield measure
        finally:
            watch.cancel()
            end()
            process.wait(END_S)
            stdin.close()
            stdout.close()


def cpu_s(pid: int) -> float:
    """Processor time of a process and of all that it started."""
    process = psutil.Process(pid)
    spent = 0.0
    for one in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            spent += sum(one.cpu_times()[:4])
    return spent
