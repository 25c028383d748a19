"""Give an independent wrong answer for a share ``rate`` of the units, and serve that output."""

from __future__ import annotations

from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.compute import Answer
from p2pfleet.sim.machine import Behaviour


class Liar(Behaviour):
    """A machine that is broken, or whose owner plays alone."""

    def answer(self, job: JobId, unit: int) -> Answer | None:
        if self.share(job, unit, self.machine.peer):
            return self.wrong(job, unit, self.machine.peer), True
        return super().answer(job, unit)
