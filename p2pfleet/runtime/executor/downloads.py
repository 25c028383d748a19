"""Download blobs into the packs, and pin them for their job."""

import logging
from collections.abc import Sequence
from functools import partial

import trio

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import DiskTrouble, P2pfleetError, QuotaFull
from p2pfleet.core.model.ids import (
    JobId,
    PeerId,
    cid_from_sha256,
)
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.names import SMALL_RANGE_BYTES
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs, Swarm
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.executor.batcher import (
    IN_MEMORY_BYTES,
    Batcher,
    Start,
    fetch_together,
)
from p2pfleet.runtime.executor.output_writer import Submit, keep_together, quota_reached

log = logging.getLogger(__name__)

FETCHES_AT_ONCE = 8
MEDIUM_AT_ONCE = 16


class Downloads:
    """Carries out ``Fetch`` effects. Small blobs from one source are fetched together.

    Attributes:
        refused: Why a job's blobs cannot be kept here for now: the disk quota, above all.
    """

    def __init__(
        self, packs: Packs, bulk: Bulk, disk: DiskWatch, start: Start, submit: Submit
    ) -> None:
        self._packs, self._bulk, self._disk = packs, bulk, disk
        self._start, self._submit = start, submit
        self.refused: dict[JobId, str] = {}
        self._fetches = trio.CapacityLimiter(FETCHES_AT_ONCE)
        self._fetches_small = Batcher(self._start, self._fetch_together, not_fetched)
        self._fetches_medium = Batcher(
            self._start, self._fetch_together, not_fetched, MEDIUM_AT_ONCE
        )

    def forget(self, job: JobId) -> None:
        """Drop the waiting fetches of a job that was shut."""
        self._fetches_small.forget(job)
        self._fetches_medium.forget(job)

    async def fetch(
        self, job: JobId, ref: BlobRef, sources: Sequence[PeerId], swarm: Swarm = False
    ) -> None:
        """Download a range to disk and pin it for the job. Raises BlobNotFound, P2pfleetError."""
        cid = cid_from_sha256(ref.sha256)
        try:
            # Pin first, so that the blob cannot be evicted between its arrival and its use.
            await trio.to_thread.run_sync(self._packs.pin, bytes(job), [cid])
            if not await trio.to_thread.run_sync(self._packs.has, cid):
                async with self._fetches:
                    blob = await trio.to_thread.run_sync(self._packs.partial, ref)
                    await self._bulk.fetch(blob, sources, swarm)
        except P2pfleetError as error:
            await self._report(job, error)
            raise

    async def _report(self, job: JobId, error: P2pfleetError) -> None:
        if isinstance(error, DiskTrouble):
            self._disk.report(error)
        elif isinstance(error, QuotaFull):
            await self._submit(await quota_reached(self._packs, job))

    def begin(self, effect: ef.Fetch) -> None:
        """Start a fetch. ``BlobArrived`` or ``BlobFailed`` follows."""
        ref = effect.ref
        whole = ref.cid == cid_from_sha256(ref.sha256)
        if not (whole and effect.sources and ref.length <= IN_MEMORY_BYTES):
            self._fetch_alone(effect)
        elif ref.length <= SMALL_RANGE_BYTES:
            self._fetches_small.add(effect.job, effect, effect.sources[0])
        else:
            self._fetches_medium.add(effect.job, effect, effect.sources[0])

    def _fetch_alone(self, effect: ef.Fetch) -> None:
        fetch = partial(self._fetch, effect)
        self._start(effect.job, fetch, lambda why: [not_fetched(effect, why)])

    async def _fetch(self, effect: ef.Fetch) -> list[ev.Event]:
        try:
            await self.fetch(effect.job, effect.ref, effect.sources)
        except (BlobNotFound, P2pfleetError) as error:
            log.debug("blob %s: %s", effect.ref.sha256.hex()[:16], error)
            if isinstance(error, P2pfleetError):
                self.refused[effect.job] = str(error)
            return [not_fetched(effect, str(error)[:300])]
        self.refused.pop(effect.job, None)
        return [ev.BlobArrived(effect.job, effect.ref)]

    async def _fetch_together(self, job: JobId, effects: Sequence[ef.Fetch]) -> None:
        """Download several blobs from their common first source, and store them together.

        Those that it lacks are then fetched one by one, from all their sources.
        """
        wanted = {effect.ref.cid: effect for effect in effects}
        source = effects[0].sources[0]
        try:
            here = await trio.to_thread.run_sync(self._packs.pin_present, bytes(job), list(wanted))
            lacking = [effect.ref for cid, effect in wanted.items() if cid not in here]
            async with self._fetches:  # bounds the memory, however many sources there are
                found = await fetch_together(self._bulk, lacking, source)
                if found:
                    blobs = {ref.cid: data for ref, data in found}
                    await trio.to_thread.run_sync(keep_together, self._packs, job, blobs)
            here.update([ref.cid for ref, _ in found])
        except P2pfleetError as error:
            await self._report(job, error)
            self.refused[job] = str(error)
            for effect in effects:
                await self._submit(ev.BlobFailed(job, effect.ref, str(error)[:300]))
            return
        if here:
            self.refused.pop(job, None)
        for cid, effect in wanted.items():
            if cid in here:
                await self._submit(ev.BlobArrived(job, effect.ref))
            else:
                self._fetch_alone(effect)


def not_fetched(effect: ef.Fetch, why: str) -> ev.BlobFailed:
    """Return the event for a failed ``Fetch``."""
    return ev.BlobFailed(effect.job, effect.ref, why)
