"""Make outputs durable before they are reported to the core.

Small outputs submitted together form one pack and share one disk sync.
"""

import logging
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from p2pfleet.core.errors import DiskTrouble, P2pfleetError, QuotaFull
from p2pfleet.core.events import Event, FromVisitor, QuotaReached, UnitExecuted, UnitUnavailable
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_from_sha256
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.traffic import OverBudget, TrafficLimit
from p2pfleet.runtime.disk import DiskWatch

log = logging.getLogger(__name__)

ALONE_BYTES: Final = 2**20
"""From this size on, copying an output into a pack and hashing that costs more than a disk sync."""

Submit = Callable[[Event], Awaitable[None]]
SetAside = Callable[[JobId, OverBudget], Event]


def keep_together(packs: Packs, job: JobId, outputs: Mapping[Cid, bytes]) -> None:
    """Store a job's outputs, the small ones in one pack. Raises :class:`P2pfleetError`."""
    small = []
    for cid, output in outputs.items():
        if len(output) >= ALONE_BYTES:
            packs.add(output, cid, bytes(job))
        else:
            small.append(output)
    if small:
        packs.add_pack(small, bytes(job))


async def quota_reached(packs: Packs, job: JobId, lost_output: bool = False) -> QuotaReached:
    """Return the event by which the core learns which jobs fill the quota."""
    held: dict[bytes, int] = {}
    with suppress(P2pfleetError):
        held = await trio.to_thread.run_sync(packs.pinned_bytes)
    return QuotaReached(job, tuple((JobId(one), held[one]) for one in sorted(held)), lost_output)


class Finished(NamedTuple):
    """An executed unit with its output bundle, duration and draft, and the visitor that ran it."""

    unit: int
    output: bytes
    wall_ms: int
    draft: bytes = b""
    visitor: PeerId | None = None

    def report(self, event: UnitExecuted | UnitUnavailable) -> Event:
        """Return the event by which the core learns what became of it."""
        return event if self.visitor is None else FromVisitor(self.visitor, event)


class OutputWriter:
    """Stores the outputs of the open ``jobs`` in order of arrival; waits while the disk fails.

    ``carry_out`` is like ``submit``, but waits until the core has handled the event. ``unpin``
    releases the blobs of a job that this node left during a write. An output is reported only if
    ``traffic`` has room to serve it; otherwise ``set_aside`` makes the event that closes the job.
    """

    def __init__(
        self,
        packs: Packs,
        jobs: Container[JobId],
        submit: Submit,
        carry_out: Submit,
        unpin: Callable[[JobId], None],
        disk: DiskWatch,
        traffic: TrafficLimit,
        set_aside: SetAside,
    ) -> None:
        self._traffic = traffic
        self.set_aside = set_aside
        self._disk = disk
        self._packs = packs
        self._jobs = jobs
        self._submit = submit
        self._carry_out = carry_out
        self._unpin = unpin
        self._storing: JobId | None = None
        self._left = False
        self._send, self._receive = trio.open_memory_channel[tuple[JobId, Sequence[Finished]]](0)

    async def put(self, job: JobId, finished: Sequence[Finished]) -> None:
        """Queue outputs to be stored and reported. Waits while a write is in progress."""
        await self._send.send((job, finished))

    def leave(self, job: JobId) -> None:
        """Have a write in progress for ``job`` unpinned when it ends."""
        if job == self._storing:
            self._left = True

    async def run(self) -> None:
        """Run until cancelled."""
        async for job, ready in self._receive:
            if job not in self._jobs:  # the job was shut
                continue
            self._storing, self._left = job, False
            try:
                await self._report(await self._answers(job, ready))
            finally:
                self._storing = None
            if self._left and job not in self._jobs:
                self._unpin(job)

    async def _answers(self, job: JobId, ready: Sequence[Finished]) -> list[Event]:
        """Store outputs once the disk accepts them, and return the events that report them."""
        try:
            digests = await self._store_with_retry(job, ready)
        except OverBudget as error:
            released = [item.report(UnitUnavailable(job, item.unit, str(error))) for item in ready]
            return [*released, self.set_aside(job, error)]
        except P2pfleetError as error:
            log.warning("outputs cannot be stored: %s", error)
            why = str(error)
            if isinstance(error, QuotaFull):
                await self._submit(await quota_reached(self._packs, job, lost_output=True))
        except Exception as error:
            log.exception("unexpected error while storing outputs")
            why = f"{type(error).__name__}: {error}"
        else:
            return [
                item.report(
                    UnitExecuted(job, item.unit, digest, len(item.output), item.wall_ms, item.draft)
                )
                for item, digest in zip(ready, digests, strict=True)
            ]
        return [item.report(UnitUnavailable(job, item.unit, why[:300])) for item in ready]

    async def _store_with_retry(self, job: JobId, ready: Sequence[Finished]) -> list[Digest]:
        while True:
            try:
                return await trio.to_thread.run_sync(self._store, job, ready)
            except DiskTrouble as error:
                self._disk.report(error)
                await self._disk.room()

    async def _report(self, events: Sequence[Event]) -> None:
        for event in events[:-1]:
            await self._submit(event)
        await self._carry_out(events[-1])  # events are handled in order

    def _store(self, job: JobId, ready: Sequence[Finished]) -> list[Digest]:
        """Store the outputs that are new, and return the digests of all."""
        digests = [digest_of(item.output) for item in ready]
        cids = [cid_from_sha256(digest) for digest in digests]
        self._traffic.promise({cid: len(one.output) for cid, one in zip(cids, ready, strict=True)})
        here = self._packs.pin_present(bytes(job), cids)
        fresh = {cid: item.output for item, cid in zip(ready, cids, strict=True) if cid not in here}
        if fresh:
            keep_together(self._packs, job, fresh)
        return digests
