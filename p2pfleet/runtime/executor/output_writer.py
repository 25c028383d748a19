"""Make outputs durable before they are reported to the core.

Small outputs submitted together form one pack and share one disk sync. A stored output is not
served to peers until the core has registered it, since only the core knows who may read it.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from typing import Final, NamedTuple

import trio

from p2pfleet.core.errors import DiskTrouble, P2pfleetError
from p2pfleet.core.events import Event, UnitExecuted, UnitUnavailable
from p2pfleet.core.model.ids import Cid, Digest, JobId, cid_from_sha256
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.runtime.disk import DiskWatch

log = logging.getLogger(__name__)

SALT_BYTES: Final = 32
ALONE_BYTES: Final = 2**20
"""From this size on, copying an output into a pack and hashing that costs more than a disk sync."""

Submit = Callable[[Event], Awaitable[None]]


def keep_together(packs: Packs, job: JobId, outputs: Mapping[Cid, bytes]) -> None:
    """Keep outputs for a job, the small ones in one pack. Raises :class:`P2pfleetError`.

    The pack ends in random bytes, so that nobody can ask for it by the name of the whole: not even
    who guesses every output in it may learn from this node that the guess is right.
    """
    small = []
    for cid, output in outputs.items():
        if len(output) >= ALONE_BYTES:
            packs.add(output, cid, bytes(job))
        else:
            small.append(output)
    if small:
        packs.add_pack([*small, secrets.token_bytes(SALT_BYTES)], bytes(job))


class Finished(NamedTuple):
    """A unit that was run: its output bundle, the milliseconds that it took, and its draft."""

    unit: int
    output: bytes
    wall_ms: int
    draft: bytes = b""


class OutputWriter:
    """Keeps the outputs of ``jobs`` in work, in the order in which they are handed in.

    ``carry_out`` is ``submit`` that waits until the core has taken the event in. ``unpin`` lets go
    of the blobs of a job that was left while its outputs were being kept. While the ``disk`` takes
    no more, outputs wait.
    """

    def __init__(
        self,
        packs: Packs,
        jobs: Container[JobId],
        submit: Submit,
        carry_out: Submit,
        unpin: Callable[[JobId], None],
        disk: DiskWatch,
    ) -> None:
        self._disk = disk
        self._packs = packs
        self._jobs = jobs
        self._submit = submit
        self._carry_out = carry_out
        self._unpin = unpin
        self._untold: frozenset[Cid] = frozenset()
        self._storing: JobId | None = None
        self._left = False
        self._send, self._receive = trio.open_memory_channel[tuple[JobId, Sequence[Finished]]](0)

    async def hand_in(self, job: JobId, finished: Sequence[Finished]) -> None:
        """Have outputs kept and the core told; waits while others are being kept."""
        await self._send.send((job, finished))

    def is_untold(self, cid: Cid) -> bool:
        """Whether this is an output of which the core has yet to hear."""
        return cid in self._untold

    def leave(self, job: JobId) -> None:
        """Nothing of ``job`` is to stay, not even what is being kept for it right now."""
        if job == self._storing:
            self._left = True

    async def run(self) -> None:
        """Run until cancelled."""
        async for job, ready in self._receive:
            if job not in self._jobs:  # it is shut
                continue
            self._storing, self._left = job, False
            try:
                await self._tell(await self._answers(job, ready))
            finally:
                self._storing, self._untold = None, frozenset()
            if self._left and job not in self._jobs:
                self._unpin(job)

    async def _answers(self, job: JobId, ready: Sequence[Finished]) -> list[Event]:
        """Keep outputs, as soon as the disk takes them; what to tell of them."""
        try:
            digests = await self._stored(job, ready)
        except P2pfleetError as error:
            log.warning("outputs cannot be stored: %s", error)
            why = str(error)
        except Exception as error:
            log.exception("unexpected error while storing outputs")
            why = f"{type(error).__name__}: {error}"
        else:
            return [
                UnitExecuted(job, item.unit, digest, len(item.output), item.wall_ms, item.draft)
                for item, digest in zip(ready, digests, strict=True)
            ]
        return [UnitUnavailable(job, item.unit, why[:300]) for item in ready]

    async def _stored(self, job: JobId, ready: Sequence[Finished]) -> list[Digest]:
        while True:
            try:
                return await trio.to_thread.run_sync(self._store, job, ready)
            except DiskTrouble as error:
                self._disk.report(error)
                await self._disk.room()

    async def _tell(self, events: Sequence[Event]) -> None:
        for event in events[:-1]:
            await self._submit(event)
        await self._carry_out(events[-1])  # when the core has taken in the last, it has all

    def _store(self, job: JobId, ready: Sequence[Finished]) -> list[Digest]:
        """Keep what is not here yet; the digests of all."""
        digests = [digest_of(item.output) for item in ready]
        cids = [cid_from_sha256(digest) for digest in digests]
        self._untold = frozenset(cids)
        here = self._packs.pin_present(bytes(job), cids)
        fresh = {cid: item.output for item, cid in zip(ready, cids, strict=True) if cid not in here}
        if fresh:
            keep_together(self._packs, job, fresh)
        return digests
