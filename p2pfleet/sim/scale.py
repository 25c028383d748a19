"""Measure the cost per unit at several network sizes (``p2pfleet sim --scale``).

Units and shards grow with the network, and there are no faults. The counts cover what the cores
receive and send. CPU time covers the cores alone, without sandbox, store or cryptography. The
network is sparse: each node has a few random neighbours plus the peers its jobs need, and at most
50 connections. A run may be cut short, so costs are per unit certified within its shard.

A unit is a batch of items. The publisher has four cores, each as fast as a volunteer.
Links have no bandwidth, and everybody has the inputs; :mod:`p2pfleet.sim.home` simulates bytes.
"""

import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import MAX_UNITS
from p2pfleet.core.rules.shards import CROWD, size_of
from p2pfleet.core.rules.terms import QUORUM
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Message, Sealed
from p2pfleet.sim import signatures
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.kernel import Kernel, uncollected
from p2pfleet.sim.machine import Machine
from p2pfleet.sim.scenario import (
    JobPlan,
    MachineKind,
    NetworkQuality,
    Scenario,
)
from p2pfleet.sim.trace import Unhashed

UNITS_A_NODE = 2
NEIGHBOURS = 16
UNIT_S = 4
"""The mean time of a unit; each takes between half and one and a half times that."""
BATCH_MAX = 100
PUBLISHER_CORES = 4
SETTLED_WITHIN_MS = 30_000
LOOK_MS = 1_000
TELL_MS = 10_000
NODES_MAX = 20_000
END_MS = 3_600_000


class Spread(msgspec.Struct, frozen=True):
    """The median and the maximum over the volunteers."""

    median: float
    worst: float


class Cost(msgspec.Struct, frozen=True):
    """The costs at one network size.

    ``decided`` units are certified in their shard, and ``settled`` ones by the publisher.
    ``settled_in_time`` is the share settled within 30 s, of the units certified at least 30 s
    before the end. ``*_a_unit`` is the whole network's cost per decided unit; ``doubled_a_unit``
    counts duplicate frames. ``*_a_node`` is what one volunteer received, or its core's CPU time,
    per decided unit of one shard. ``publisher_*`` is per decided unit of the whole job.

    ``process_s`` is the CPU time of the simulation. ``speed_up`` is the time that one core needs
    for the job, over the time from publishing to the last settled result, and ``efficiency`` is its
    share of what the volunteers could compute at this quorum; both are ``None`` if the run was cut
    short.
    """

    nodes: int
    shards: int
    units: int
    decided: int
    settled: int
    simulated_s: float
    executions_a_unit: float
    messages_a_unit: float
    kib_a_unit: float
    doubled_a_unit: float
    events_a_unit: float
    messages_a_node: Spread
    kib_a_node: Spread
    cpu_us_a_node: Spread
    publisher_messages: float
    publisher_kib: float
    publisher_cpu_us: float
    connections_max: int
    lookups_a_node: float
    process_s: float
    settled_in_time: float | None = None
    speed_up: float | None = None
    efficiency: float | None = None


class Meter:
    """The counters of a run; the lists are indexed by machine number."""

    def __init__(self, machines: int) -> None:
        self.messages = [0] * machines
        self.octets = [0] * machines
        self.cpu_ns = [0] * machines
        self.doubled = 0
        self.steps = 0
        self.certified_at: dict[int, int] = {}
        self.settled_at: dict[int, int] = {}

    def in_time(self, end_ms: int | None) -> float | None:
        """Return the share of certified units settled in time, of those due by ``end_ms``."""
        never = 2**62
        due = [(unit, at + SETTLED_WITHIN_MS) for unit, at in self.certified_at.items()]
        met = [self.settled_at.get(u, never) <= at for u, at in due if at <= (end_ms or never)]
        return round(statistics.fmean(met), 3) if met else None


class Measured(Machine):
    """A machine that counts its messages and its core's CPU time."""

    def __init__(self, meter: Meter, *what: Any) -> None:
        self.meter = meter
        self._deep = False
        super().__init__(*what)

    def _step(self, event: ev.Event, into: list[ef.Effect]) -> None:
        meter, before = self.meter, len(into)
        meter.steps += 1
        if self._deep:
            super()._step(event, into)
            return
        self._deep = True
        began = time.thread_time_ns()
        super()._step(event, into)
        meter.cpu_ns[self.number] += time.thread_time_ns() - began
        self._deep = False
        for effect in into[before:]:
            for unit in effect.rows if type(effect) is ef.SaveUnits else ():
                if unit.state == "certified":
                    meter.certified_at.setdefault(unit.unit, self.world.kernel.now)
                elif unit.state == "settled" and not self.number:
                    meter.settled_at[unit.unit] = self.world.kernel.now
        if type(event) is ev.FrameReceived and event.source != self.peer:
            new = len(into) > before and type(into[before]) is ef.SaveFrame
            meter.doubled += not new

    def send(self, peers: Sequence[PeerId], message: Message) -> None:
        """Send a message, and count it for each connected receiver."""
        super().send(peers, message)
        size = len(encode(message))
        world = self.world
        for peer in peers:
            if world.network.connected(self.number, peer):
                self._count(world.by_peer[peer].number, size)

    def announced(self, source: PeerId, sealed: Sealed) -> bool:
        """Receive a gossiped body, and count it."""
        self._count(self.number, len(encode(sealed)))
        return super().announced(source, sealed)

    def _count(self, number: int, size: int) -> None:
        self.meter.messages[number] += 1
        self.meter.octets[number] += size


def plan(
    nodes: int, units_a_node: int = UNITS_A_NODE, quorum: int = QUORUM, unit_s: int = UNIT_S
) -> Scenario:
    """Return a scenario of one publisher and ``nodes`` volunteers with all inputs, 16 per shard."""
    units = units_a_node * nodes
    batch = max(1, min(BATCH_MAX, MAX_UNITS // units))
    item_ms = (500 * unit_s // batch, 1_500 * unit_s // batch)
    return Scenario(
        name="scale",
        network=NetworkQuality(degree=min(NEIGHBOURS, nodes)),
        machines=(
            MachineKind("paula", slots=0, unit_ms=item_ms, cores=PUBLISHER_CORES),
            MachineKind("v", count=nodes, unit_ms=item_ms),
        ),
        jobs=(
            JobPlan(
                "paula-0",
                units * batch,
                quorum,
                batch=batch,
                crowd=nodes,
                shards=max(1, nodes // CROWD),
                custodians=nodes,
                lasts_ms=END_MS,
            ),
        ),
    )


def measure(scenario: Scenario, seed: int, tell: Callable[[str], None], end_ms: int) -> Cost:
    """Run the job of one size to its end, or until ``end_ms``."""
    nodes = scenario.machines[1].count
    meter = Meter(nodes + 1)
    kernel = Kernel(seed)
    began = time.process_time()
    cluster = Cluster(scenario, kernel, Unhashed(), partial(Measured, meter))

    def look() -> None:
        if cluster.over():
            kernel.halt()
            return
        if not kernel.now % TELL_MS:
            spent = time.process_time() - began
            tell(
                f"{nodes} nodes: {_settled(cluster)} of {scenario.jobs[0].batches} units "
                f"settled after {kernel.now / 1000:.0f} simulated seconds and {spent:.0f} s "
                "of CPU time"
            )
        kernel.later(LOOK_MS, look)

    cluster.begin()
    kernel.at(LOOK_MS, look)
    kernel.run(end_ms)
    return _cost(cluster, meter, time.process_time() - began)


def _settled(cluster: Cluster) -> int:
    if not cluster.published:
        return 0
    job = next(iter(cluster.published))
    stored = cluster.publisher(job).disk.jobs.get(job)
    return 0 if stored is None else sum(row.state == "settled" for row in stored.units.values())


def _decided(cluster: Cluster) -> int:
    """Count the units that are settled, or certified at a node that serves their shard."""
    job = next(iter(cluster.published), None)
    if job is None:
        return 0
    if cluster.over():
        return cluster.scenario.jobs[0].batches
    least: dict[int, int] = {}
    for machine in cluster.machines:
        known = None if machine.node is None else machine.node.jobs.get(job)
        if known is not None:
            for shard in known.shards.known:
                open_ones = known.settlement.undecided(shard)
                least[shard] = min(open_ones, least.get(shard, open_ones))
    terms = cluster.scenario.jobs[0]
    return sum(size_of(terms.batches, terms.shards, shard) - n for shard, n in least.items())


def _cost(cluster: Cluster, meter: Meter, process_s: float) -> Cost:
    job = cluster.scenario.jobs[0]
    units, nodes = job.batches, len(cluster.machines) - 1
    decided = _decided(cluster)
    own = decided / job.shards
    executed = sum(machine.compute.executed for machine in cluster.machines) / job.batch
    speed_up = None
    if len(meter.settled_at) == units:
        alone_ms = job.units * statistics.fmean(cluster.scenario.machines[1].unit_ms)
        speed_up = alone_ms / (max(meter.settled_at.values()) - job.at_ms)

    def spread(values: list[int], scale: float) -> Spread:
        mine = values[1:]
        return Spread(
            round(statistics.median(mine) / max(1, own) / scale, 1),
            round(max(mine) / max(1, own) / scale, 1),
        )

    def each(total: float, count: int = decided) -> float:
        return round(total / max(1, count), 1)

    return Cost(
        nodes=nodes,
        shards=job.shards,
        units=units,
        decided=decided,
        settled=_settled(cluster),
        simulated_s=round(cluster.kernel.now / 1000, 1),
        executions_a_unit=round(executed / max(1, decided), 2),
        messages_a_unit=each(sum(meter.messages)),
        kib_a_unit=each(sum(meter.octets) / 1024),
        doubled_a_unit=each(meter.doubled),
        events_a_unit=each(meter.steps),
        messages_a_node=spread(meter.messages, 1),
        kib_a_node=spread(meter.octets, 1024),
        cpu_us_a_node=spread(meter.cpu_ns, 1000),
        publisher_messages=each(meter.messages[0]),
        publisher_kib=each(meter.octets[0] / 1024),
        publisher_cpu_us=each(meter.cpu_ns[0] / 1000),
        connections_max=cluster.network.most_connections,
        lookups_a_node=each(cluster.network.lookups, nodes),
        process_s=round(process_s, 1),
        settled_in_time=meter.in_time(None if cluster.over() else cluster.kernel.now),
        speed_up=speed_up and round(speed_up, 1),
        efficiency=speed_up and round(speed_up * job.quorum / nodes, 3),
    )


def scale(
    sizes: Sequence[int],
    seed: int,
    tell: Callable[[str], None],
    units_a_node: int = UNITS_A_NODE,
    end_ms: int = END_MS,
    quorum: int = QUORUM,
    unit_s: int = UNIT_S,
) -> list[Cost]:
    """Measure each size, the smallest first, and report progress to ``tell``."""
    found = []
    for nodes in sorted(sizes):
        with uncollected():
            found.append(measure(plan(nodes, units_a_node, quorum, unit_s), seed, tell, end_ms))
            signatures.unseal.cache_clear()
    return found


HEADINGS = (
    "nodes", "shards", "units", "decided", "settled", "s", "runs/unit", "msgs/unit", "KiB/unit",
    "doubled/unit", "events/unit", "msgs/node", "worst", "us/node", "worst", "publ. msgs",
    "publ. us", "conns", "in 30 s", "speed-up", "efficiency",
)  # fmt: skip


def row(cost: Cost) -> tuple[Any, ...]:
    """One line of the table under :data:`HEADINGS`."""
    return (
        cost.nodes, cost.shards, cost.units, cost.decided, cost.settled, round(cost.simulated_s),
        cost.executions_a_unit, cost.messages_a_unit, cost.kib_a_unit, cost.doubled_a_unit,
        cost.events_a_unit, cost.messages_a_node.median, cost.messages_a_node.worst,
        round(cost.cpu_us_a_node.median), round(cost.cpu_us_a_node.worst),
        cost.publisher_messages, round(cost.publisher_cpu_us), cost.connections_max,
        *("-" if x is None else x for x in (cost.settled_in_time, cost.speed_up, cost.efficiency)),
    )  # fmt: skip


def legend() -> list[str]:
    """What the columns mean."""
    return [
        f"One job with {CROWD} volunteers per shard. Per unit decided in its shard, over "
        "the whole network: executions, messages, KiB, duplicate frames and core events. "
        "Per node and decided unit of a shard: messages and core microseconds of the "
        "median and the worst volunteer. The publisher's figures are per unit of the job. "
        "conns: the most connections of any node. in 30 s: the share of certified units that the "
        "publisher settled within 30 s. speed-up: of the whole job, over one core. efficiency: its "
        "share of what the volunteers could compute at this quorum. Links have no bandwidth here; "
        "--home gives the speed-up to expect.",
    ]
