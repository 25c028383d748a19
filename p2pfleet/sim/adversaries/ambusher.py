"""Colluders that lie only where no honest volunteer is on the unit, so no dispute exposes them."""

from __future__ import annotations

from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.adversaries.sybil import Sybil
from p2pfleet.sim.compute import Answer


class Ambusher(Sybil):
    """Lies in ``rate`` of the units that its ring holds alone, and returns under a fresh key."""

    def answer(self, job: JobId, unit: int) -> Answer | None:
        machine = self.machine
        right = self.right(job, unit)
        known = None if machine.node is None else machine.node.jobs.get(job)
        if known is None:
            return right, True
        settlement, by_peer = known.settlement, machine.world.by_peer
        holders = {*settlement.leases.units.get(unit, ()), *settlement.unit(unit).commits}
        others = [by_peer[peer] for peer in sorted(holders - {*settlement.excluded, machine.peer})]
        alone = len(others) + 1 >= settlement.at_first and not any(one.honest for one in others)
        if not alone or any(right in one.disk.outputs.get(job, {}) for one in others):
            return right, True
        return super().answer(job, unit)
