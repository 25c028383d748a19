"""Contestants take turns at the same work: p2pfleet, plain processes, and other systems.

In every round each has a turn, in an order that moves on by one, so that the machine's changing
speed affects all alike. Each turn starts the contestant anew and warms it up with another model.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import IO, Any

import psutil
from loads import WARM_UP, Load

from p2pfleet.core.errors import P2pfleetError
from tests.bench.accounting import cpu_s, wire_bytes

CHECKOUT = Path(__file__).parents[2]
OURS, POOL, BARE, NATS = "p2pfleet", "process pool", "2 bare processes", "NATS"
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
WARM_ITEMS = 500
AFTERMATH_S = 1.0
"""Processor time and traffic are counted so much longer, to include the end of a job."""
PATIENCE_S = 900.0
END_S = 20.0


@dataclass(frozen=True)
class Run:
    """Items a second, and for each item the CPU time by kind of process and the loopback bytes."""

    rate: float
    cpu_ms: dict[str, float]
    wire_bytes: float


@dataclass
class Outcome:
    """The runs of all rounds by contestant, and why some contestants are missing."""

    runs: dict[str, list[Run]] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)

    @property
    def peers(self) -> list[str]:
        return [name for name in PEERS if name in self.runs]

    def rates(self, name: str) -> tuple[float, ...]:
        return tuple(run.rate for run in self.runs[name])

    def cpu_ms(self, name: str) -> tuple[float, ...]:
        return tuple(sum(run.cpu_ms.values()) for run in self.runs[name])

    def shares(self, name: str) -> str:
        runs = self.runs[name]
        kinds = (f"{kind} {median(r.cpu_ms[kind] for r in runs):.3g}" for kind in runs[0].cpu_ms)
        return f"ms an item: {', '.join(kinds)}"

    def noted(self, note: str) -> str:
        return "; ".join([note, *(f"{name}: {why}" for name, why in self.problems.items())])


def contest(
    load: Load,
    items: Mapping[str, int],
    rounds: int,
    note: Callable[[str], None],
    terms: Mapping[str, Any] | None = None,
    first: int = 0,
) -> Outcome:
    """Measure each contestant of ``items`` on so many items. A peer that fails is left out.

    Args:
        terms: The terms of p2pfleet's jobs.
        first: The items of a job with the same model that runs before the measured one.

    Raises:
        P2pfleetError: p2pfleet or the plain processes failed.
    """
    outcome, names = Outcome(), list(items)
    for name, python in PEERS.items():
        if name in items and not python.exists():
            outcome.problems[name] = "not installed (make peers)"
    for turn in range(rounds):
        with tempfile.TemporaryDirectory(prefix="p2pfleet-contest-") as path:
            folder = Path(path)
            for name in names[turn % len(names) :] + names[: turn % len(names)]:
                if name in outcome.problems:
                    continue
                note(f"{load.name}, round {turn + 1} of {rounds}: {name}")
                try:
                    with contestant(name, terms if name == OURS else None) as one:
                        one.run(WARM_UP.write(folder, WARM_ITEMS, 0), WARM_ITEMS)
                        if first:
                            one.run(load.write(folder, first, rounds), first)
                        run = one.run(load.write(folder, items[name], turn), items[name])
                except (P2pfleetError, OSError, psutil.Error) as error:
                    if name not in PEERS:
                        raise
                    outcome.problems[name] = str(error)
                    outcome.runs.pop(name, None)
                    continue
                outcome.runs.setdefault(name, []).append(run)
    return outcome


class Contestant:
    """A running process of ``contestants.py``."""

    def __init__(self, name: str, process: subprocess.Popen[str], log: IO[bytes]) -> None:
        self.pid = process.pid
        self._name = name
        self._process = process
        self._log = log

    def answer(self, line: object = None) -> str:
        """Send a line, unless it is ``None``, and return the next one."""
        process = self._process
        assert process.stdout is not None
        if line is not None:
            print(line, file=process.stdin, flush=True)
        if answer := process.stdout.readline():
            return answer
        process.wait()
        self._log.seek(0)
        said = self._log.read().decode("utf-8", "replace").strip().rpartition("\n")[2][:300]
        raise P2pfleetError(f"{self._name} failed: {said or f'not done in {PATIENCE_S:.0f} s'}")

    def run(self, work: Path, items: int) -> Run:
        """Measure it on a file of so many items."""
        self.answer(work)
        before, sent = cpu_s(self.pid), wire_bytes()
        seconds = float(self.answer(""))
        time.sleep(AFTERMATH_S)
        spent = {kind: 1000 * (now - before[kind]) / items for kind, now in cpu_s(self.pid).items()}
        run = Run(items / seconds, spent, (wire_bytes() - sent) / items)
        self.answer("")
        return run


@contextmanager
def contestant(name: str, terms: Mapping[str, Any] | None = None) -> Iterator[Contestant]:
    """Start a contestant. It has ``PATIENCE_S`` seconds for everything."""
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(
            [PEERS.get(name, sys.executable), "-m", "tests.bench.contestants", name,
             json.dumps(terms or {})],
            cwd=CHECKOUT,
            env=os.environ | {"PYTHONPATH": str(CHECKOUT)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        ) as process,
    ):  # fmt: skip

        def end() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        watch = threading.Timer(PATIENCE_S, end)
        watch.start()
        try:
            one = Contestant(name, process, log)
            one.answer()
            yield one
            if name == OURS:  # it removes its network's folders
                with suppress(subprocess.TimeoutExpired):
                    process.communicate(timeout=END_S)
        finally:
            watch.cancel()
            end()
