"""Batch single units that are submitted in quick succession into one job.

Otherwise every ``submit`` call would need its own manifest, signed, gossiped and stored by peers.
A call of ``map`` that needs several jobs has them to itself, and they are audited as one series.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import trio

from p2pfleet.api.background import InterruptibleFuture
from p2pfleet.api.job import TrioJob
from p2pfleet.api.pending import MapCall, Outcome, PendingUnit
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError
from p2pfleet.evidence.error_bound import JobPart
from p2pfleet.publishing.records.request import Series

log = logging.getLogger(__name__)

GATHER_S = 0.05
GATHER_MAX_S = 0.5
HOLD_MAX_S = 5.0
BURST_UNITS = 100
"""While so many units come in each ``GATHER_S``, the job waits for more as if it were held."""
UNITS_MAX = 65_536
BYTES_MAX = 256 * 2**20
FAULTS_IN_A_ROW = 3
CANCEL_S = 2.0
BASIS_S = 10.0

Publish = Callable[[Sequence[bytes], Series | None], Awaitable[TrioJob]]


class SubmitBatcher:
    """Collects units with the same model and terms; ``publish`` turns a batch into a job.

    ``put`` is thread-safe. ``run`` must be running.
    """

    def __init__(self, publish: Publish, token: trio.lowlevel.TrioToken) -> None:
        self._publish = publish
        self._token = token
        self._lock = threading.Lock()
        self._pending: list[PendingUnit] = []
        self._bytes = 0
        self._holders = 0
        self._filled = trio.Event()
        self._released = trio.Event()
        self._last: TrioJob | None = None

    def put(self, unit: PendingUnit) -> None:
        """Queue one unit."""
        with self._lock:
            self._pending.append(unit)
            self._bytes += len(unit.bundle)
            first = len(self._pending) == 1
        if first:
            self._soon(self._notice)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Announce more units: the next job waits for the block's end, up to ``HOLD_MAX_S``."""
        with self._lock:
            self._holders += 1
        try:
            yield
        finally:
            with self._lock:
                self._holders -= 1
            self._soon(self._release)

    def _release(self) -> None:
        self._released.set()

    def _notice(self) -> None:
        self._filled.set()

    def _soon(self, function: Callable[[], object]) -> None:
        with suppress(trio.RunFinishedError):  # then nobody waits for it either
            self._token.run_sync_soon(function)

    async def run(self) -> None:
        """Publish the queued units until cancelled, then cancel those that are left."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await self._filled.wait()
                    self._filled = trio.Event()
                    await self._gather()
                    await self._begin_all(self._take(), nursery)
                    if self._pending:
                        self._filled.set()
        finally:
            for unit in self._take(math.inf):
                unit.cancel()
            await self._forget(None)

    async def _gather(self) -> None:
        """Return when no more come, a large hold has ended, or the first has waited long enough."""
        began, count = trio.current_time(), 0
        while len(self._pending) < UNITS_MAX and self._bytes < BYTES_MAX:
            waited = trio.current_time() - began
            new = len(self._pending) - count
            longest = HOLD_MAX_S if self._holders or new >= BURST_UNITS else GATHER_MAX_S
            if waited >= longest or not (new or self._holders):
                return
            count, self._released = len(self._pending), trio.Event()
            with trio.move_on_after(GATHER_S):
                await self._released.wait()
                if not self._holders and len(self._pending) >= BURST_UNITS:
                    return

    def _take(self, most_bytes: float = BYTES_MAX) -> list[PendingUnit]:
        with self._lock:
            taken, size = 0, 0
            for item in self._pending[: UNITS_MAX if math.isfinite(most_bytes) else None]:
                if taken and size + len(item.bundle) > most_bytes:
                    break
                taken, size = taken + 1, size + len(item.bundle)
            self._bytes -= size
            found, self._pending = self._pending[:taken], self._pending[taken:]
        return found

    async def _begin_all(self, units: list[PendingUnit], nursery: trio.Nursery) -> None:
        try:
            for call, batch in _by_series(units).items():
                await self._begin(batch, call, nursery)
        except trio.Cancelled:
            for unit in units:
                unit.cancel()
            raise

    async def _begin(
        self, batch: list[PendingUnit], call: MapCall | None, nursery: trio.Nursery
    ) -> None:
        """Publish ``batch`` as a job in the series of ``call``. It tries its first unit locally.

        If that fails, only this unit fails, unless ``FAULTS_IN_A_ROW`` do so in a row.
        """
        faults = 0
        while batch := [unit for unit in batch if not unit.cancelled]:
            try:
                series = None if call is None else call.series()
                job = await self._publish([unit.bundle for unit in batch], series)
            except Exception as fault:
                error = _as_error(fault)
                faults += 1
                failed = batch if faults >= FAULTS_IN_A_ROW else batch[:1]
                batch = batch[len(failed) :]
                await _resolve([(unit, error) for unit in failed])
                continue
            if call is not None:
                call.last, call.published = (job.id, call.published), call.published + len(batch)
            nursery.start_soon(self._deliver, job, dict(enumerate(batch)))
            return

    async def _deliver(self, job: TrioJob, undecided: dict[int, PendingUnit]) -> None:
        """Hand out the answers as they become final. The job ends when nobody waits any more."""
        waiting, looking = trio.CancelScope(), threading.Event()

        def look() -> None:
            looking.clear()
            if all(unit.cancelled for unit in undecided.values()):
                waiting.cancel()

        def cancelled() -> None:
            if not looking.is_set():
                looking.set()
                self._soon(look)

        for unit in undecided.values():
            unit.bundle, unit.on_cancel = b"", cancelled
        calls = {unit.call for unit in undecided.values() if unit.call is not None}
        parts = {call: InterruptibleFuture[JobPart]() for call in calls}
        for call, part in parts.items():
            call.parts.append(part)
        delivered: Counter[tuple[MapCall | None, str]] = Counter()
        look()  # some may have been cancelled while the job was being published
        try:
            with waiting:
                async for group in job.result_groups(final=True, names=False):
                    new = {one.index: one for one in group if one.index in undecided}
                    outcomes = [(undecided[index], result) for index, result in new.items()]
                    await _resolve(outcomes)
                    delivered.update(
                        (unit.call, one.state) for unit, one in outcomes if not unit.cancelled
                    )
                    for index in new:
                        del undecided[index]
                progress = await job.progress()
                why = progress.reason or f"it is {progress.state}"
                error = P2pfleetError(f"the job ended before this unit was decided: {why}.")
                await _resolve([(unit, error) for unit in undecided.values()])
                undecided.clear()
        except Exception as fault:
            error = _as_error(fault)
            await _resolve([(unit, error) for unit in undecided.values()])
        finally:
            for unit in undecided.values():
                unit.cancel()
            if undecided:
                with trio.move_on_after(CANCEL_S, shield=True), suppress(P2pfleetError):
                    await job.cancel(collect=False)
            basis = None
            try:
                with trio.move_on_after(BASIS_S, shield=True), suppress(P2pfleetError):
                    basis = await job._basis() if parts else None
            finally:
                for call, part in parts.items():
                    counts = delivered[call, "settled"], delivered[call, "certified"]
                    part.set_result(JobPart(basis, *counts))
            await self._forget(job)  # every future has its outcome by now

    async def _forget(self, over: TrioJob | None) -> None:
        """Remove the job that ended before ``over``; nobody can ask for its results again.

        The newest one stays, or else the model would be written to the disk for every job.
        """
        last, self._last = self._last, over
        if last is not None:
            with trio.move_on_after(CANCEL_S, shield=True), suppress(P2pfleetError):
                await last.remove()


def _by_series(units: list[PendingUnit]) -> dict[MapCall | None, list[PendingUnit]]:
    """Set apart the units of each call that has more. The others, under ``None``, share a job."""
    counts = Counter(unit.call for unit in units)
    series = {call for call, n in counts.items() if call and not (call.counted and call.items == n)}
    groups: dict[MapCall | None, list[PendingUnit]] = {}
    for unit in units:
        groups.setdefault(unit.call if unit.call in series else None, []).append(unit)
    return groups


def _as_error(error: Exception) -> P2pfleetError:
    """Wrap an internal error, so that it reaches the futures too."""
    if isinstance(error, P2pfleetError):
        return error
    log.error("a job of submitted units failed", exc_info=error)
    return P2pfleetError(f"internal error: {error!r}.", f"Please report it. {WHERE_TO_REPORT}")


async def _resolve(units: Sequence[tuple[PendingUnit, Outcome]]) -> None:
    """Resolve the units in a thread, because a future's callback may be slow."""

    def resolve() -> None:
        for unit, outcome in units:
            unit.resolve(outcome)

    await trio.to_thread.run_sync(resolve)
