"""Collude, and return with a fresh identity whenever caught."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.sim.adversaries.colluder import Colluder

IDENTITIES_MAX = 100
AWAY_MS = (100, 3_000)


class Sybil(Colluder):
    """It knows that it was caught when a publisher excludes it.

    Everything of the old identity is gone then: key, records, frames, outputs.
    """

    _leaving = False

    def started(self) -> None:
        self._leaving = False

    def decide(self, effects: list[ef.Effect]) -> list[ef.Effect]:
        node = self.machine.node
        if node is not None and any(node.me in j.settlement.excluded for j in node.jobs.values()):
            self._leave()
        return effects

    def _leave(self) -> None:
        if self._leaving or self.machine.identities >= IDENTITIES_MAX:
            return
        self._leaving = True
        self.machine.world.kernel.later(0, self._gone, self.machine.life)

    def _gone(self, life: int) -> None:
        machine = self.machine
        if life != machine.life:
            return
        kernel, network = machine.world.kernel, machine.world.network
        machine.crash()
        # By then everybody has noticed that the old one is gone.
        noticed = network.quality.notice_ms[1] + 1
        kernel.later(noticed + kernel.draw(AWAY_MS), self._return, machine.life)

    def _return(self, life: int) -> None:
        if life == self.machine.life:
            self.machine.rename()
            self.machine.start()
