"""A cluster that a test scripts step by step, built from the parts of :mod:`p2pfleet.sim`.

Messages take a seeded time and may be lost, duplicated or reordered. A killed node keeps only its
disk. The machines assert at every step that nothing is announced before it is durable, that no unit
settles twice, and that no node asks for ticks without end.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.messages import Sealed, SignedBody
from p2pfleet.sim import compute
from p2pfleet.sim.kernel import WALL_MS, Kernel
from p2pfleet.sim.machine import World
from p2pfleet.sim.network import Link, Network, Station
from p2pfleet.sim.scenario import MachineKind, NetworkQuality
from p2pfleet.sim.signatures import delivered, seal, unseal
from p2pfleet.sim.trace import Trace
from tests.core.cluster_machine import Machine
from tests.core.samples import NETWORK, manifest, peer


def sign(body: SignedBody) -> Any:
    """Return the body as verified, with a signature that the simulator accepts."""
    return unseal(seal(body))


class SteppedKernel(Kernel):
    def run_while(self, condition: Callable[[], bool], limit_ms: int) -> None:
        """Run one millisecond at a time until the condition is false."""
        end = self.now + limit_ms
        while condition():
            assert self._heap, "nothing is going to happen any more"
            assert self._heap[0][0] <= end, f"not within {limit_ms} ms"
            self.run(self._heap[0][0])


class Mesh(Network):
    """A full mesh that grows, connects at once, and is cut wherever ``cut`` says."""

    def __init__(self, kernel: Kernel, loss: float, doubled: float) -> None:
        quality = NetworkQuality(
            jitter_ms=79, notice_ms=(0, 0), loss=loss, reorder=1.0, duplicate=doubled
        )
        super().__init__(kernel, quality)
        self.cut: Callable[[int, int], bool] = lambda one, other: False

    def add(self, new: Station) -> None:
        self.neighbours[new.number] = [old.number for old in self.stations]
        for old in self.stations:
            self.neighbours[old.number].append(new.number)
            self.links[old.number, new.number] = Link(old, new, 1)
            self.links[new.number, old.number] = Link(new, old, 1)
        self.stations.append(new)
        self.by_peer[new.peer] = new
        self._seen.append({})

    def _whole(self, a: int, b: int) -> bool:
        return super()._whole(a, b) and not self.cut(a, b) and not self.cut(b, a)

    def rewire(self, number: int | None = None) -> None:
        for a in self.neighbours if number is None else (number,):
            for b in self.neighbours[a]:
                (self._connect if self._whole(a, b) else self._down)(a, b)

    def attend(self, number: int, wants: Sequence[ef.PeerTarget]) -> None:
        """A full mesh needs no lookups."""

    def gossip(self, number: int, sealed: Sealed) -> None:
        """Reach neighbours only: tests check that the cores pass things on themselves."""
        event = delivered(self.stations[number].peer, unseal(sealed))
        assert event is not None
        for other in self.neighbours[number]:
            self.send(number, self.stations[other].peer, event)


class Cluster:
    """With ``snapshots``, each node is serialised and read back before every event."""

    def __init__(
        self, seed: int, loss: float = 0.0, doubled: float = 0.0, snapshots: bool = False
    ) -> None:
        self.kernel, self.trace = SteppedKernel(seed), Trace()
        self.random, self.snapshots = self.kernel.random, snapshots
        self.network = Mesh(self.kernel, loss, doubled)
        self.world = World(self.kernel, self.network, self.trace)
        self.machines: dict[PeerId, Machine] = {}
        self.fault: Callable[[Machine, compute.Task], ev.Event | None] = lambda machine, task: None
        self.private: dict[JobId, tuple[tuple[PeerId, ...], PeerId | None]] = {}
        self.trusted: tuple[PeerId, ...] = ()  # by every owner whose machine starts from now on

    @property
    def now(self) -> int:
        return self.kernel.now

    def add(
        self,
        name: str,
        slots: int = 1,
        work_ms: int = 300,
        lies: str = "",
        lie_share: float = 1.0,
        kind: str = "",
    ) -> Machine:
        """Start a new machine. Each ``kind`` gets other bytes, equal within a tolerance."""
        unit_ms = (1 + work_ms // 2, work_ms * 3 // 2)
        spec = MachineKind(name, slots=slots, unit_ms=unit_ms, numeric_class=kind, rate=lie_share)
        machine = Machine(self, name, spec, lies)
        self.machines[machine.peer] = self.world.by_peer[machine.peer] = machine
        self.world.machines.append(machine)
        self.network.add(machine)
        machine.start()
        return machine

    def __getitem__(self, name: str) -> Machine:
        return self.machines[peer(name)]

    def start(self, name: str) -> None:
        self[name].start()

    def kill(self, name: str) -> None:
        self[name].crash()

    def happen(self, machine: Machine, event: ev.Event) -> None:
        machine.tell(event)

    def partition(self, cut: Callable[[str, str], bool]) -> None:
        """Disconnect the pairs of names for which ``cut`` is true in either order."""
        machines = self.world.machines
        self.network.cut = lambda one, other: cut(machines[one].name, machines[other].name)
        self.network.rewire()

    def publish(
        self,
        at: str,
        chosen: tuple[PeerId, ...] | None = None,
        delegate: PeerId | None = None,
        **changes: Any,
    ) -> JobId:
        """Publish a ``samples.manifest``; with ``chosen`` it is private (empty: for all peers)."""
        verified = sign(manifest(publisher=peer(at), issued_ms=WALL_MS + self.now, **changes))
        job, machine = JobId(verified.job), self[at]
        self.world.divergent[job] = 1.0
        machine.disk.models[job] = True
        machine.tell(ev.ManifestReceived(machine.peer, verified))
        if chosen is not None:
            self.private[job] = machine.disk.private[job] = (chosen, delegate)
            machine.tell(ev.InputsKnown(job, (), chosen, delegate))
        return job

    def run(self, until: Callable[[], bool], limit_ms: int = 3_600_000) -> None:
        """Let time pass until a condition holds, which must be within ``limit_ms``."""
        with patch.object(compute, "NETWORK", NETWORK):  # commitments name the samples' network
            self.kernel.run_while(lambda: not until(), limit_ms)

    def wait(self, for_ms: int) -> None:
        end = self.now + for_ms
        self.kernel.at(end, lambda: None)
        self.run(lambda: self.now >= end, for_ms)

    def closed(self, job: JobId) -> bool:
        """Whether a living machine knows that the job is over, and none thinks that it is open."""
        living = [m.node for m in self.machines.values() if m.node is not None]
        return any(job in node.ended for node in living) and not any(
            job in node.jobs for node in living
        )
