"""The base class of checkers, and the violations that they report."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.machine import Machine

VIOLATIONS_MAX = 20


class Violation(msgspec.Struct, frozen=True):
    """A violated property, at the simulated time ``at_ms``, with its job and unit if any."""

    checker: str
    at_ms: int
    machine: str
    text: str
    job: JobId | None = None
    unit: int | None = None


class Checker:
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

    def stepped(self, machine: Machine, event: Event, effects: Sequence[ef.Effect]) -> None:
        """Called after a core has handled an event."""

    def synced(self, machine: Machine, write: ef.Write) -> None:
        """Called when a write has become durable."""

    def acting(self, machine: Machine, act: ef.Act) -> None:
        """Called before an effect other than a write is performed."""

    def restored(self, machine: Machine) -> None:
        """Called after a core has been restored from its disk."""

    def died(self, machine: Machine) -> None:
        """Called when a machine has failed permanently."""

    def recovered(self, job: JobId) -> None:
        """Called when a publisher restarts with an empty disk, and will settle ``job`` again."""

    def at_end(self) -> None:
        """Called when the run has ended."""
