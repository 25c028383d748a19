"""The publisher's executions of whole units of its own job, and opening the job for them."""

import msgspec

from p2pfleet.core.effects import Effect, Execute, OpenJob
from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.state.voting.settlement import Settlement

UNAVAILABLE = "unavailable"
LOCAL_FAULTS = ("wall", "killed", "crash", UNAVAILABLE)
"""Faults that may be transient or specific to this machine."""
LOCAL_FAULTS_MAX = 3
ON_EVERY_MACHINE = ("model", "input", "output")


class Fault(msgspec.Struct, frozen=True):
    """Why a unit cannot be executed here; ``kind`` as in ``UnitFaulted``, or ``UNAVAILABLE``."""

    kind: str
    reason: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.reason}"[:200]


class Executions(msgspec.Struct):
    """The local executions of one job.

    Attributes:
        slots: How many can run at once.
        running: Units in the sandbox or on their way; ``True`` if peers may be asked for the input.
        unstarted: Those of them that the runtime has not been told of.
        answers: Own answers that have not been compared with the votes yet.
        unable: Units that cannot be executed here.
    """

    slots: int = 1
    opened: bool = False
    opening: bool = False
    running: dict[int, bool] = {}
    unstarted: list[int] = []
    local_faults: dict[int, int] = {}
    answers: dict[int, Digest] = {}
    unable: dict[int, Fault] = {}

    def __contains__(self, number: int) -> bool:
        return number in self.running or number in self.answers

    def open_job(self, settlement: Settlement, sources: tuple[PeerId, ...]) -> list[Effect]:
        """Request the model and table, unless they are open or requested."""
        if self.opened or self.opening:
            return []
        self.opening = True
        return [OpenJob(settlement.job, settlement.manifest, sources)]

    def job_opened(self, slots: int) -> None:
        """Note that the model can be run here, ``slots`` times at once."""
        self.opened, self.opening, self.slots = True, False, slots

    def not_opened(self) -> list[int]:
        """Note that the model or table is unavailable; return the units that waited for them."""
        self.opening = False
        numbers, self.unstarted = self.unstarted, []
        return numbers

    def start(self, number: int, fetch: bool = True) -> None:
        """Queue a unit, unless it is under way. Without ``fetch``, no peer learns of it."""
        if number not in self:
            self.unable.pop(number, None)
            self.running[number] = fetch
            self.unstarted.append(number)

    def send(self, settlement: Settlement, sources: tuple[PeerId, ...]) -> list[Execute]:
        """Return the executions that were queued, now that the job is open."""
        numbers, self.unstarted = self.unstarted, []
        return [Execute(settlement.job, n, sources if self.running[n] else ()) for n in numbers]

    def cancel(self, number: int) -> bool:
        """Forget an execution that the runtime has; return whether there was one."""
        return number not in self.unstarted and self.running.pop(number, None) is not None

    def executed(self, number: int, digest: Digest) -> bool:
        """Note an execution's answer; return whether it was asked for."""
        if self.running.pop(number, None) is None:
            return False
        self.local_faults.pop(number, None)
        self.answers[number] = digest
        return True

    def faulted(self, number: int, fault: Fault) -> bool:
        """Try a failed execution again, or return ``True`` and give it up."""
        if number not in self.running:
            return False
        tries = self.local_faults.pop(number, 0) + 1
        if fault.kind in LOCAL_FAULTS and tries < LOCAL_FAULTS_MAX:
            self.local_faults[number] = tries
            self.unstarted.append(number)
            return False
        del self.running[number]
        self.unable[number] = fault
        return True
