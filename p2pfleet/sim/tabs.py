"""The browser tabs that visit a simulated gateway. Some lie together, and all may close."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import NamedTuple

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.sim.compute import OUTPUT_BYTES, READ_MS, Compute
from p2pfleet.sim.signatures import peer_of

TABS_CLASS = "wasm"
BYTES = 2**40
RETURN_MS = (1_000, 20_000)


class SimulatedTab(NamedTuple):
    """A visitor, as the checkers know it."""

    name: str
    honest: bool


class Tabs:
    """Runs the units of a machine's visitors. A tab that closes returns later with a new key.

    ``right`` gives the digest of an honest tab, and ``known`` collects all tabs for the checkers.
    """

    def __init__(
        self,
        name: str,
        compute: Compute,
        right: Callable[[JobId, int], Digest],
        known: dict[PeerId, SimulatedTab],
    ) -> None:
        self.name, self.compute, self.machine = name, compute, compute.host
        self._right, self._known = right, known
        self._arrivals = 0
        self._lying: dict[PeerId, bool] = {}
        self._free_at: dict[PeerId, int] = {}

    def start(self) -> None:
        """Let all tabs arrive; those of an earlier run have gone."""
        self._lying.clear()
        plan = self.machine.kind.tabs
        for number in range(plan.count):
            self._arrive(self.machine.life, number < plan.lying)

    def act(self, effect: ef.AdmitToTabs | ef.ForVisitor) -> None:
        """Begin what the core asked for."""
        compute, kernel = self.compute, self.compute.kernel
        if isinstance(effect, ef.AdmitToTabs):
            batches = compute.batches
            reason = "it has needs" if batches.needs.get(effect.job) else ""
            compute.for_job(
                effect.job, READ_MS, self.machine.tell, ev.TabsAdmitted(effect.job, reason)
            )
        elif isinstance(effect.act, ef.Execute):
            began = max(kernel.now, self._free_at.get(effect.peer, 0))
            took = kernel.draw(self.machine.kind.tabs.unit_ms)
            self._free_at[effect.peer] = began + took
            wait = began + took - kernel.now
            compute.for_job(
                effect.act.job, (wait, wait), self._finish, effect.peer, effect.act, took
            )
        else:
            compute.vote(effect.act, effect.peer)

    def _arrive(self, life: int, lying: bool) -> None:
        if life == self.machine.life:
            self._arrivals += 1
            name = f"{self.name} tab {self._arrivals}"
            peer = peer_of(name)
            self._lying[peer] = lying
            self._known[peer] = SimulatedTab(name, not lying)
            self.machine.tell(ev.VisitorReady(peer, "", BYTES, BYTES))

    def _finish(self, peer: PeerId, act: ef.Execute, took: int) -> None:
        machine, job, unit = self.machine, act.job, act.unit
        kernel, plan = self.compute.kernel, machine.kind.tabs
        if peer in self._lying and kernel.random.random() < plan.closes:
            kernel.later(kernel.draw(RETURN_MS), self._arrive, machine.life, self._lying.pop(peer))
            machine.tell(ev.VisitorGone(peer))
        event: ev.UnitExecuted | ev.UnitFaulted | ev.UnitUnavailable
        if peer not in self._lying:
            event = ev.UnitFaulted(job, unit, "killed", "the tab has closed")
        elif not self.compute.has_input((job, unit), act.sources):
            event = ev.UnitUnavailable(job, unit, "nobody here has the input")
        else:
            digest = self._answer(job, unit, self._lying[peer])
            machine.disk.outputs.setdefault(job, {})[digest] = OUTPUT_BYTES
            event = ev.UnitExecuted(job, unit, digest, OUTPUT_BYTES, took)
        machine.tell(ev.FromVisitor(peer, event))

    def _answer(self, job: JobId, unit: int, lying: bool) -> Digest:
        """Return the right digest of the tabs' numeric class, or the lie that all liars tell."""
        plan = self.machine.kind.tabs
        right = self._right(job, unit)
        lie = hashlib.sha256(b"tabs lie" + right).digest()
        return (
            Digest(lie) if lying and int.from_bytes(lie[:4], "big") < plan.rate * 2**32 else right
        )
