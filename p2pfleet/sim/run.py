"""Run one scenario with one seed, apply the checkers, and return the outcome."""

import traceback
from collections.abc import Sequence

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.checkers.bound import Bound, PrintedBound
from p2pfleet.sim.checkers.checker import Checker, Violation
from p2pfleet.sim.checkers.credit import Credit
from p2pfleet.sim.checkers.custody import Custody
from p2pfleet.sim.checkers.durability import Durability
from p2pfleet.sim.checkers.evidence import Evidence
from p2pfleet.sim.checkers.invariants import Invariants
from p2pfleet.sim.checkers.liveness import Liveness
from p2pfleet.sim.checkers.safety import Safety
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.kernel import Kernel, uncollected
from p2pfleet.sim.machine import Machine, Witness
from p2pfleet.sim.scenario import Scenario
from p2pfleet.sim.story import Story
from p2pfleet.sim.trace import Trace

LOOK_MS = 250


class Outcome(msgspec.Struct, frozen=True):
    """The result of a scenario under one seed.

    ``trace`` is the trace hash, and ``ended_ms`` is simulated time. ``events`` counts the kernel's
    events, and ``core_events`` those that cores handled. ``executions`` counts all executions,
    ``audits`` those by a job's own publisher, and ``ringers`` those before publication. These and
    ``units`` are in items; in a job with ``rows``, executions and audits are in rows. ``bounds``
    are the error bounds that the jobs print.
    """

    scenario: str
    seed: int
    trace: str
    events: int
    core_events: int
    ended_ms: int
    units: int
    settled: int
    wrong: int
    failed: int
    executions: int
    audits: int
    crashes: int
    messages: int
    lost: int
    jobs: tuple[str, ...]
    violations: tuple[Violation, ...]
    ringers: int = 0
    bounds: tuple[PrintedBound, ...] = ()

    @property
    def held(self) -> bool:
        """Whether no checker found a violation."""
        return not self.violations


class Panel(Witness):
    """Forwards the events of a run to the checkers."""

    def __init__(self, cluster: Cluster) -> None:
        self.safety = Safety(cluster)
        self.durability = Durability(cluster)
        self.invariants = Invariants(cluster)
        self.evidence = Evidence(cluster)
        self.custody = Custody(cluster)
        self.bound = Bound(cluster)
        self.all: tuple[Checker, ...] = (
            self.safety,
            self.durability,
            Liveness(cluster),
            self.invariants,
            Credit(cluster),
            self.evidence,
            self.custody,
            self.bound,
        )
        self._looking: dict[type, list[Checker]] = {}
        for checker in self.all:
            for kind in checker.looks_at:
                self._looking.setdefault(kind, []).append(checker)

    def stepped(self, machine: Machine, event: Event, effects: Sequence[ef.Effect]) -> None:
        self.invariants.stepped(machine, event, effects)  # steps are many, and only it checks them

    def synced(self, machine: Machine, write: ef.Write) -> None:
        for checker in self._looking.get(type(write), ()):
            checker.synced(machine, write)

    def acting(self, machine: Machine, act: ef.Act) -> None:
        self.durability.acting(machine, act)
        self.bound.acting(machine, act)

    def restored(self, machine: Machine) -> None:
        for checker in self.all:
            checker.restored(machine)

    def died(self, machine: Machine) -> None:
        self.custody.died(machine)

    def recovered(self, job: JobId) -> None:
        for checker in self.all:
            checker.recovered(job)

    def found(self) -> tuple[Violation, ...]:
        """Return the violations of all checkers, in order of time."""
        found = [violation for checker in self.all for violation in checker.found]
        return tuple(sorted(found, key=lambda violation: violation.at_ms))


def simulate(scenario: Scenario, seed: int, story: Story | None = None) -> Outcome:
    """Run ``scenario`` under ``seed``; equal arguments give an equal outcome.

    A ``story`` collects lines without affecting the run. A failed assertion in the core counts as a
    violation, and ends the run.
    """
    kernel = Kernel(seed)
    trace = Trace(story)
    cluster = Cluster(scenario, kernel, trace)
    panel = Panel(cluster)
    cluster.world.witness = panel
    end = scenario.calm_ms + scenario.expect.within_ms

    def look() -> None:
        if cluster.over():
            kernel.halt()
        else:
            kernel.later(LOOK_MS, look)

    cluster.begin()
    kernel.later(LOOK_MS, look)
    try:
        with uncollected():
            kernel.run(end)
    except AssertionError as error:
        panel.invariants.violated("?", f"an assertion failed: {_place(error)}")
    for checker in panel.all:
        checker.at_end()
    sizes = cluster.world.batches
    rows = [
        (row.state, sizes.size(job, row.unit))
        for job in cluster.published
        if job in cluster.publisher(job).disk.jobs
        for row in cluster.publisher(job).disk.jobs[job].units.values()
    ]
    return Outcome(
        scenario=scenario.name,
        seed=seed,
        trace=trace.digest(),
        events=kernel.events,
        core_events=trace.steps,
        ended_ms=kernel.now,
        units=sum(job.units for job in scenario.jobs),
        settled=sum(size for state, size in rows if state == "settled"),
        wrong=len(panel.safety.wrong),
        failed=sum(size for state, size in rows if state == "failed"),
        executions=sum(machine.compute.executed for machine in cluster.machines),
        audits=sum(machine.compute.audited for machine in cluster.machines),
        crashes=sum(machine.crashes for machine in cluster.machines),
        messages=cluster.network.delivered,
        lost=cluster.network.lost + cluster.world.dropped,
        jobs=tuple(job.hex() for job in cluster.published),
        violations=panel.found(),
        bounds=tuple(panel.bound.printed),
        ringers=sum(
            sizes.size(job, ringer.unit)
            for job in cluster.published
            for ringer in cluster.publisher(job).disk.ringers.get(job, (b"", ()))[1]
        ),
    )


def _place(error: AssertionError) -> str:
    """Return the function, line and message of a failed assertion."""
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    return f"{frame.f_code.co_qualname}, line {line} {error}".strip()
