"""Many single units that are asked for within a moment become one job.

A thousand calls of ``submit`` would otherwise be a thousand manifests, each signed, gossiped, and
remembered by everybody.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.api.job import TrioJob
from p2pfleet.api.terms import in_python
from p2pfleet.core.errors import P2pfleetError

log = logging.getLogger(__name__)

GATHER_S = 0.05
GATHER_MAX_S = 0.5
UNITS_MAX = 10_000
BYTES_MAX = 256 * 2**20
FAULTS_IN_A_ROW = 3
CANCEL_S = 2.0

Outputs = dict[str, Array]
Answer = Future[Outputs]
Publish = Callable[[Sequence[bytes]], Awaitable[TrioJob]]


class PendingUnit:
    """One unit that somebody waits for: its input bundle, and where its outputs go."""

    def __init__(self, bundle: bytes, answer: Answer) -> None:
        self.bundle = bundle
        self.answer = answer

    def fail(self, error: P2pfleetError) -> None:
        """Nobody will answer it."""
        if self.answer.set_running_or_notify_cancel():
            self.answer.set_exception(in_python(error))


class SubmitBatcher:
    """Wishes for one model on the same terms; ``publish`` makes a job of the input bundles.

    ``put`` may be called from any thread; ``run`` has to run meanwhile.
    """

    def __init__(self, publish: Publish, token: trio.lowlevel.TrioToken) -> None:
        self._publish = publish
        self._token = token
        self._lock = threading.Lock()
        self._wishes: list[PendingUnit] = []
        self._filled = trio.Event()
        self._last: TrioJob | None = None

    def put(self, bundle: bytes, answer: Answer) -> None:
        """Wish for one more unit."""
        with self._lock:
            self._wishes.append(PendingUnit(bundle, answer))
            first = len(self._wishes) == 1
        if first:
            self._soon(self._notice)

    def _notice(self) -> None:
        self._filled.set()

    def _soon(self, function: Callable[[], object]) -> None:
        with suppress(trio.RunFinishedError):  # then nobody waits for it either
            self._token.run_sync_soon(function)

    async def run(self) -> None:
        """Make jobs of what is put in, until cancelled; what is left then is cancelled as well."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._filled.wait()
                    self._filled = trio.Event()
                    await self._gather()
                    while wishes := self._take():
                        await self._begin(wishes, nursery)
        finally:
            for wish in self._take(math.inf):
                wish.answer.cancel()
            await self._forget(None)

    async def _gather(self) -> None:
        """Return when no more come, or the first has waited long enough."""
        with trio.move_on_after(GATHER_MAX_S):
            count = 0
            while count < len(self._wishes) < UNITS_MAX:
                count = len(self._wishes)
                await trio.sleep(GATHER_S)

    def _take(self, most_bytes: float = BYTES_MAX) -> list[PendingUnit]:
        with self._lock:
            taken, size = 0, 0
            for wish in self._wishes[: UNITS_MAX if math.isfinite(most_bytes) else None]:
                size += len(wish.bundle)
                if taken and size > most_bytes:
                    break
                taken += 1
            found, self._wishes = self._wishes[:taken], self._wishes[taken:]
        return found

    async def _begin(self, wishes: list[PendingUnit], nursery: trio.Nursery) -> None:
        """Publish a job of them. Its first unit is tried before: one that cannot be run must not
        take the others with it, unless they all fail."""
        faults = 0
        try:
            while wishes := [wish for wish in wishes if not wish.answer.cancelled()]:
                try:
                    job = await self._publish([wish.bundle for wish in wishes])
                except Exception as fault:
                    error = _told(fault)
                    faults += 1
                    failed = wishes if faults >= FAULTS_IN_A_ROW else wishes[:1]
                    wishes = wishes[len(failed) :]
                    await _tell([(wish, error) for wish in failed])
                    continue
                nursery.start_soon(self._deliver, job, wishes)
                return
        except trio.Cancelled:
            for wish in wishes:
                wish.answer.cancel()
            raise

    async def _deliver(self, job: TrioJob, wishes: Sequence[PendingUnit]) -> None:
        """Hand out the answers as they become final. The job ends when nobody waits any more."""
        undecided = set(range(len(wishes)))
        waiting = trio.CancelScope()

        def look() -> None:
            if all(wishes[unit].answer.cancelled() for unit in undecided):
                waiting.cancel()

        def cancelled(answer: Answer) -> None:
            if answer.cancelled():
                self._soon(look)

        for wish in wishes:
            wish.answer.add_done_callback(cancelled)
        try:
            with waiting:
                async for result in job.results(final=True):
                    if result.index in undecided:
                        undecided.remove(result.index)
                        await _tell([(wishes[result.index], result)])
                progress = await job.progress()
                why = progress.reason or f"it is {progress.state}"
                error = P2pfleetError(f"the job ended before this unit was decided: {why}.")
                await _tell([(wishes[unit], error) for unit in sorted(undecided)])
                undecided.clear()
        except Exception as fault:
            await _tell([(wishes[unit], _told(fault)) for unit in sorted(undecided)])
        finally:
            for unit in undecided:
                wishes[unit].answer.cancel()
            if undecided:
                with trio.move_on_after(CANCEL_S, shield=True), suppress(P2pfleetError):
                    await job.cancel()
            await self._forget(job)  # however this ended: all have heard what there is to hear

    async def _forget(self, over: TrioJob | None) -> None:
        """Nobody can ask for these jobs again. The last that is ``over`` stays until the next one
        is, or else the model would be written to the disk again and again."""
        last, self._last = self._last, over
        if last is not None:
            with trio.move_on_after(CANCEL_S, shield=True), suppress(P2pfleetError):
                await last.remove()


def _told(error: Exception) -> P2pfleetError:
    """Whoever waits has to hear of our own mistakes as well."""
    if isinstance(error, P2pfleetError):
        return error
    log.error("a job of futures failed", exc_info=error)
    return P2pfleetError(f"this is a mistake of p2pfleet: {error!r}.", "Please report it.")


async def _tell(answers: Sequence[tuple[PendingUnit, Any]]) -> None:
    """In a thread, because whoever waits may have given us a callback that takes its time."""
    await trio.to_thread.run_sync(_tell_all, answers)


def _tell_all(answers: Sequence[tuple[PendingUnit, Any]]) -> None:
    for wish, answer in answers:
        if isinstance(answer, P2pfleetError):
            wish.fail(answer)
            continue
        try:
            outputs = answer.answer()
        except P2pfleetError as error:
            wish.fail(error)
            continue
        if wish.answer.set_running_or_notify_cancel():
            wish.answer.set_result(outputs)
