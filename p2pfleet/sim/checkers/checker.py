"""The base class of checkers, and the violations that they report."""

import msgspec

from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.machine import Witness

VIOLATIONS_MAX = 20


class Violation(msgspec.Struct, frozen=True):
    """A violated property, at the simulated time ``at_ms``, with its job and unit if any."""

    checker: str
    at_ms: int
    machine: str
    text: str
    job: JobId | None = None
    unit: int | None = None


class Checker(Witness):
    """Observes a run and keeps its first violations. A subclass overrides the hooks it needs."""

    name = "checker"
    looks_at: tuple[type, ...] = ()
    """The types of writes for which :meth:`synced` is called."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.found: list[Violation] = []

    def violated(
        self, machine: str, text: str, job: JobId | None = None, unit: int | None = None
    ) -> None:
        """Record a violation."""
        if len(self.found) < VIOLATIONS_MAX:
            now = self.cluster.kernel.now
            self.found.append(Violation(self.name, now, machine, text, job, unit))

    def at_end(self) -> None:
        """Called when the run has ended."""
