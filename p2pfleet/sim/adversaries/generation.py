"""Cheats in generation jobs, each in a share ``rate`` of the units.

All of one kind agree with each other, so they can certify a wrong answer that only an audit finds.
"""

from __future__ import annotations

from p2pfleet.core.model.ids import JobId
from p2pfleet.sim.compute import Answer
from p2pfleet.sim.machine import Behaviour


class _Cheat(Behaviour):
    def _cheats(self, job: JobId, unit: int) -> bool:
        return self.share(job, unit, self.machine.kind.name.encode())

    def answer(self, job: JobId, unit: int) -> Answer | None:
        if self._cheats(job, unit):
            return self.wrong(job, unit, self.machine.kind.name.encode()), True
        return super().answer(job, unit)


class TokenChanger(_Cheat):
    """Changes one token in the middle of the answer."""

    def tokens(self, job: JobId, unit: int) -> bytes:
        tokens = bytearray(super().tokens(job, unit))
        if tokens and self._cheats(job, unit):
            tokens[len(tokens) // 2] ^= 1
        return bytes(tokens)


class EarlyStopper(_Cheat):
    """Stops after half of the answer, and saves half of the time."""

    def tokens(self, job: JobId, unit: int) -> bytes:
        tokens = super().tokens(job, unit)
        return tokens[: len(tokens) // 2] if self._cheats(job, unit) else tokens

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        return super().effort(job, unit, draft) / (2 if self._cheats(job, unit) else 1)


class Quantiser(_Cheat):
    """Runs a quantised copy, twice as fast. The tokens are right, but the sketch is not."""

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        return super().effort(job, unit, draft) / (2 if self._cheats(job, unit) else 1)


class RubberStamp(_Cheat):
    """Generates honestly, but votes for a draft at once and guesses its sketch."""

    def _cheats(self, job: JobId, unit: int) -> bool:
        return (job, unit) in self.machine.compute.drafts and super()._cheats(job, unit)

    def tokens(self, job: JobId, unit: int) -> bytes:
        if self._cheats(job, unit):
            return self.machine.compute.drafts[job, unit]
        return super().tokens(job, unit)

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        return 0.0 if self._cheats(job, unit) else super().effort(job, unit, draft)
