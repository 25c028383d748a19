"""Claim units, renew the claims forever, and never answer a share ``rate`` of them."""

from __future__ import annotations

from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.compute import Answer
from p2pfleet.sim.machine import Behaviour


class Hoarder(Behaviour):
    """Its sandbox seems to run those units without an end, so its core keeps renewing."""

    def answer(self, job: JobId, unit: int) -> Answer | None:
        return None if self.share(job, unit, self.machine.peer) else super().answer(job, unit)
