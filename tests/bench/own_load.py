"""A load on real nodes: how many units a second, for how much processor time and traffic.

    python tests/bench/own_load.py tiny [--units 2000] [--rounds 3] [--volunteers 4] [--json]

Four volunteers and a publisher on loopback, each a process of its own. Every unit runs on two
different volunteers, in their sandboxes; all is signed, certified and settled, which means that the
publisher has the outputs. Neither audits nor ringers are asked for: they are executions beyond the
two. From Python::

    with own_network() as network:
        run = network.run(LOADS["tiny"], 2000)
        print(run.rate, run.cpu_s)
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).parent))
from loads import LOADS, Load

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import HERE, LocalNetwork, Seat

VOLUNTEERS = 4
LOOK_EVERY_S = 0.1
PATIENCE_S = 900.0
_LOOPBACK = "lo"


@dataclass(frozen=True)
class Moment:
    """Counters of the whole network, so many seconds after a job was handed over.

    ``cpu_s`` is processor time of the publisher's process, of all volunteers' processes, and of all
    sandboxes (with the process that they are forked from). ``executed`` are all replicas that were
    run. ``message_bytes`` are those of all messages that nodes sent each other, ``wire_bytes`` what
    crossed the loopback device: headers, tensors and other programs' traffic included.
    ``publisher_mb`` is the most memory that the publisher's process has had so far.
    """

    at_s: float
    settled: int
    executed: int
    cpu_s: dict[str, float]
    message_bytes: int
    wire_bytes: int
    publisher_mb: float

    @property
    def spent_s(self) -> float:
        """Processor time of everything."""
        return sum(self.cpu_s.values())


@dataclass(frozen=True)
class Run:
    """What one job took, from publishing it until the last unit was settled.

    ``wall_s`` includes the publisher's preparations and the first loading of the model. ``moments``
    are its announcement, one at each share of the units that was asked for, and the end; what the
    job took of everything is the difference between the first and the last.
    """

    load: str
    units: int
    settled: int
    wall_s: float
    first_s: float
    moments: tuple[Moment, ...]

    @property
    def rate(self) -> float:
        """Units a second in the middle of the job.

        Units are settled by the lease, so that their number leaps; executions are counted one by
        one. Those that the job would have settled without are not counted.
        """
        first, last = self._middle
        return (last.executed - first.executed) / (last.at_s - first.at_s) * self._settled_by_each

    @property
    def cpu_ms(self) -> float:
        """Processor time of everything for one unit, in the middle of the job."""
        first, last = self._middle
        units = (last.executed - first.executed) * self._settled_by_each
        return (last.spent_s - first.spent_s) * 1000 / max(1.0, units)

    @property
    def sandboxed(self) -> float:
        """The share of all processor time that the sandboxes took, in the middle of the job."""
        first, last = self._middle
        return (last.cpu_s["sandboxes"] - first.cpu_s["sandboxes"]) / (last.spent_s - first.spent_s)

    @property
    def whole(self) -> Run:
        """The same job with all of it for its middle: from its announcement, through the model's
        way to the volunteers and the three copies of its inputs, to the last output."""
        first, last = self.moments[0], self.moments[-1]
        return replace(self, moments=(first, first, last, last))

    @property
    def _settled_by_each(self) -> float:
        return self.settled / max(1, self.executed)

    @property
    def _middle(self) -> tuple[Moment, Moment]:
        """Between the first share that was asked for and the last; the whole job if it was over too
        soon to tell them apart."""
        first, last = self.moments[1], self.moments[-2]
        if last.executed - first.executed < self.units / 2:
            return self.moments[0], self.moments[-1]
        return first, last

    @property
    def cpu_s(self) -> dict[str, float]:
        """Processor time of the whole job, by the kind of process."""
        first, last = self.moments[0], self.moments[-1]
        return {key: last.cpu_s[key] - first.cpu_s[key] for key in last.cpu_s}

    @property
    def executed(self) -> int:
        return self.moments[-1].executed - self.moments[0].executed

    @property
    def message_bytes(self) -> int:
        return self.moments[-1].message_bytes - self.moments[0].message_bytes

    @property
    def wire_bytes(self) -> int:
        return self.moments[-1].wire_bytes - self.moments[0].wire_bytes


class OwnNetwork:
    """The nodes of :func:`own_network`, and the folder in which they and the loads live."""

    def __init__(self, folder: Path, network: LocalNetwork, publisher: int) -> None:
        self.folder = folder
        self.network = network
        self.publisher = publisher

    def pids(self) -> dict[str, int]:
        """The processes of the nodes, by name."""
        found = {}
        for node in self.network.nodes:
            assert node.process is not None
            found["publisher" if node.publisher else f"volunteer {node.number}"] = node.process.pid
        return found

    def run(
        self,
        load: Load,
        units: int,
        *,
        seed: int = 1,
        shares: tuple[float, ...] = (0.25, 0.75),
        of_executions: bool = False,
        patience_s: float = PATIENCE_S,
        **terms: Any,
    ) -> Run:
        """Publish ``units`` units of a load, and wait until all are settled.

        A :class:`Moment` is taken when each of ``shares`` (ascending) of the units is settled, or
        ``of_executions``: executed twice. ``terms`` are further fields of a submission, such as
        ``audit``. Raises :class:`P2pfleetError` if the units are not settled in time.
        """
        model, inputs = load.write(self.folder / "loads", units, seed)
        start = time.monotonic()
        before = self._moment(start, 0)
        job = self.submit(load, model, inputs, **terms)
        # Cutting the inputs is over, which is not counted for the peers either.
        publisher_s = sum(psutil.Process(self.pids()["publisher"]).cpu_times()[:2])
        cpu_s = before.cpu_s | {"publisher": publisher_s}
        moments = [replace(before, at_s=time.monotonic() - start, cpu_s=cpu_s)]
        due, first_s = [share * units for share in shares], 0.0
        while True:
            view = self.ask(self.publisher, "job", job=job)
            now_s = time.monotonic() - start
            first_s = first_s or (now_s if view["settled"] else 0.0)
            done, moment = view["settled"], None
            if of_executions:
                moment = self._moment(start, done)
                done = (moment.executed - before.executed) / 2
            while due and done >= due[0]:
                moments.append(moment or self._moment(start, view["settled"]))
                due.pop(0)
            if view["state"] != "active":
                break
            if now_s > patience_s:
                raise P2pfleetError(
                    f"{view['settled']} of {units} units were settled in {patience_s:.0f} s.",
                    f"The nodes' logs are in {self.network.directory}.",
                )
            # Each look costs the publisher milliseconds; only the end has to be seen at once.
            time.sleep(LOOK_EVERY_S * (5 if view["settled"] < 0.9 * units else 1))
        moments.append(self._moment(start, view["settled"]))
        inputs.unlink()
        return Run(load.name, units, view["settled"], now_s, first_s, tuple(moments))

    def submit(self, load: Load, model: Path, inputs: Path, **terms: Any) -> str:
        """Publish the files that a load wrote; the job's id."""
        given = {"quorum": 2, "audit": 0.0, "ringers": 0, "expires_h": 1.0, **terms}
        job: str = self.ask(
            self.publisher,
            "submit",
            name=load.name,
            model=str(model),
            inputs=[str(inputs)],
            split=f"0:{load.shape[0]}",
            **given,
        )["job"]
        return job

    def ask(self, number: int, method: str, **params: Any) -> Any:
        """What a node answers. Raises :class:`P2pfleetError` if it refuses, or says nothing."""
        return ControlClient(self.network.folder(number)).call(method, **params)

    def _moment(self, start: float, settled: int) -> Moment:
        cpu = {"publisher": 0.0, "volunteers": 0.0, "sandboxes": 0.0}
        octets = executed = 0
        memory = 0.0
        for node in self.network.nodes:
            status = self.ask(node.number, "status")
            octets += status["traffic"]["sent_bytes"]
            executed += status["executed"] + status["unwritten"]
            process = psutil.Process(status["pid"])
            cpu["publisher" if node.publisher else "volunteers"] += sum(process.cpu_times()[:2])
            memory = _peak_mb(process.pid) if node.publisher else memory
            for child in process.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    cpu["sandboxes"] += sum(child.cpu_times()[:4])  # with those that ended
        wire = psutil.net_io_counters(pernic=True)[_LOOPBACK].bytes_sent
        return Moment(time.monotonic() - start, settled, executed, cpu, octets, wire, memory)


def _peak_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


@contextmanager
def own_network(volunteers: int = VOLUNTEERS, seat: Seat = HERE) -> Iterator[OwnNetwork]:
    """``volunteers`` nodes, each started as ``seat`` says, and a publisher on loopback; gone when
    the block ends."""
    interruptions = Interruptions()
    with tempfile.TemporaryDirectory(prefix="p2pfleet-load-") as folder:
        base = Path(folder)
        network = LocalNetwork(base / "net", lambda text: None)
        try:
            network.up(volunteers, 0, interruptions, while_we_live=True, seats=(seat,) * volunteers)
            publisher = network.add_publisher(interruptions)
            own = OwnNetwork(base, network, publisher)
            deadline = time.monotonic() + 60
            while own.ask(publisher, "status")["peers"] < volunteers:
                if time.monotonic() > deadline:
                    raise P2pfleetError(
                        "The publisher did not find all volunteers in a minute.",
                        "This machine may be too busy.",
                    )
                time.sleep(LOOK_EVERY_S)
            yield own
        finally:
            network.down(interruptions)


def show(run: Run) -> None:
    """A line for people."""
    cpu = ", ".join(
        f"{key} {seconds * 1000 / max(1, run.settled):.3f}" for key, seconds in run.cpu_s.items()
    )
    print(
        f"{run.load}: {run.settled} of {run.units} settled in {run.wall_s:.2f} s, the first after "
        f"{run.first_s:.2f} s, {run.rate:.1f}/s in the middle; {run.executed} executions; CPU ms a "
        f"unit: {run.cpu_ms:.3f} in the middle, {cpu} in all; bytes a unit: "
        f"{run.message_bytes / run.units:.0f} in messages, "
        f"{run.wire_bytes / run.units:.0f} on the wire",
        flush=True,
    )


UNITS = {"tiny": 20_000, "classifier": 60, "features": 200}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("loads", nargs="*", choices=[*LOADS, []], help="default: all of them")
    parser.add_argument("--units", type=int, help="of each load")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--volunteers", type=int, default=VOLUNTEERS)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    runs: list[Run] = []
    with own_network(arguments.volunteers) as network:
        for seed in range(arguments.rounds):
            for name in arguments.loads or LOADS:
                units = arguments.units or UNITS[name]
                runs.append(network.run(LOADS[name], units, seed=seed))
                if not arguments.json:
                    show(runs[-1])
    if arguments.json:
        print(json.dumps([asdict(run) for run in runs], indent=1))
    else:
        for name in dict.fromkeys(run.load for run in runs):
            rates = [run.rate for run in runs if run.load == name]
            print(f"{name}: {statistics.median(rates):.1f} units a second (median)")
    return 0 if all(run.settled == run.units for run in runs) else 1


if __name__ == "__main__":
    sys.exit(main())
