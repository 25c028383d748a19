"""Fetch the inputs of a job's units on demand.

An input is a range of a pack with its own hash, so it can be fetched and checked alone, and small
ones in batches. A volunteer gets only those that it has claimed (``input_search``). A publisher
that audits keeps whole packs.
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from p2pfleet.core.errors import Malformed
from p2pfleet.core.events import InputsKnown
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_from_sha256, cid_sha256, sha256
from p2pfleet.core.model.job import BlobRef, PrivateTable, UnitTable, units_text
from p2pfleet.core.rules.shards import shard_of
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.names import SMALL_RANGE_BYTES
from p2pfleet.core.wire.tables import needs_of, options_of
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.runtime.executor.batcher import fetch_into_memory, fetch_together
from p2pfleet.runtime.executor.input_cache import INPUT_IN_MEMORY_BYTES, own
from p2pfleet.runtime.executor.input_search import InputSearch

ARRIVING_AT_ONCE = 4
ASK_AGAIN_S = 1.0
"""A peer that did not deliver a pack is not asked for it again at once for each of its units."""

Fetch = Callable[[JobId, BlobRef, Sequence[PeerId]], Awaitable[None]]


def pack_sizes(table: UnitTable) -> dict[int, int]:
    """Return each pack's size by its number. A pack ends where its last unit ends."""
    sizes: dict[int, int] = {}
    for unit in table.units:
        sizes[unit.pack] = max(unit.offset + unit.length, sizes.get(unit.pack, 0))
    return sizes


def input_ref(table: UnitTable, number: int) -> BlobRef:
    """Return where a unit's input lies in its pack."""
    unit = table.units[number]
    return BlobRef(table.packs[unit.pack], unit.offset, unit.length, unit.sha256)


def packs_known(job: JobId, manifest: Manifest, table: UnitTable) -> InputsKnown:
    """Return the event that gives the core each pack's size and shards. Call it in a thread."""
    terms = manifest.salt, manifest.units, manifest.shards
    concerned: dict[int, set[int]] = {}
    for number, unit in enumerate(table.units):  # slow for a large table
        concerned.setdefault(unit.pack, set()).add(shard_of(*terms, number))
    named = {
        Digest(cid_sha256(table.packs[number])): (size, tuple(sorted(concerned[number])))
        for number, size in pack_sizes(table).items()
    }
    options, everywhere = options_of(table), tuple(range(manifest.shards))
    named |= {blob.sha256: (blob.length, everywhere) for blob in options.weights}
    packs = tuple((digest, *named[digest]) for digest in sorted(named))
    if isinstance(table, PrivateTable):
        return InputsKnown(job, packs, table.chosen, table.delegate, needs_of(table), options)
    return InputsKnown(job, packs, needs=needs_of(table), options=options)


class Inputs:
    """Reads a job's inputs from the local packs, or downloads them.

    ``fetch`` downloads a blob to disk. Without ``bulk``, every download goes through it.
    A volunteer has a ``search``, which goes before the sources.
    """

    def __init__(
        self,
        job: JobId,
        table: UnitTable,
        packs: Packs,
        fetch: Fetch,
        bulk: Bulk | None = None,
        search: InputSearch | None = None,
    ) -> None:
        self._job = job
        self.options, self.needs = options_of(table), needs_of(table)
        self.table = table
        self._packs = packs
        self._fetch = fetch
        self._bulk = bulk
        self._locks: dict[Cid, trio.Lock] = {}
        self._arriving = trio.CapacityLimiter(ARRIVING_AT_ONCE)
        self._sizes = pack_sizes(table)
        self.search = search
        self._pinned: set[Cid] = set()
        self._failed_at: dict[tuple[Cid, PeerId], float] = {}

    @property
    def largest(self) -> int:
        """The size of the largest input in bytes."""
        return max(unit.length for unit in self.table.units)

    def length(self, number: int) -> int:
        """Return the size of a unit's input in bytes."""
        return self.table.units[number].length

    async def _find(self, refs: dict[int, BlobRef]) -> dict[int, bytes]:
        """Search for small inputs, or for one larger input."""
        if self.search is None or not refs:
            return {}
        came = await self.search.find({ref: number for number, ref in refs.items()})
        return {number: came[ref] for number, ref in refs.items() if came.get(ref)}

    async def fetch_cheap(
        self, numbers: Sequence[int], sources: Sequence[PeerId]
    ) -> dict[int, bytes]:
        """Return the verified inputs that are cheap to get: local ones, and small remote ones.

        The small ones are fetched together. Raises P2pfleetError.
        """
        refs = {number: input_ref(self.table, number) for number in numbers}
        found = await trio.to_thread.run_sync(self._here, refs)
        lacking = {
            number: ref
            for number, ref in refs.items()
            if number not in found and ref.length <= SMALL_RANGE_BYTES
        }
        found |= await self._find(lacking)
        lacking = {number: ref for number, ref in lacking.items() if number not in found}
        if lacking and sources and self._bulk is not None:
            came = dict(await fetch_together(self._bulk, list(lacking.values()), sources[0]))
            found.update({number: came[ref] for number, ref in lacking.items() if ref in came})
        return found

    async def fetch(self, number: int, sources: Sequence[PeerId]) -> bytes:
        """Download and verify an input that :meth:`fetch_cheap` did not return.

        Raises:
            BlobNotFound: No source has it.
            P2pfleetError: It cannot be stored.
            KeyError: It was evicted before it was read.
            Malformed: The table and the pack disagree.
        """
        ref = kept = input_ref(self.table, number)
        # If the pack is here, the table is wrong. Peers would be blamed if they were asked.
        if await trio.to_thread.run_sync(self._packs.has, ref.cid):
            kept = self._pack(number)
        elif found := await self._find({number: ref}):
            return found[number]
        elif ref.length <= INPUT_IN_MEMORY_BYTES and self._bulk is not None:
            async with self._arriving:  # else other fetches would queue behind a whole lease
                return await fetch_into_memory(self._bulk, ref, sources)
        cid = cid_from_sha256(kept.sha256)
        async with self._locks.setdefault(cid, trio.Lock()):
            await self._fetch(self._job, kept, sources)
        self._locks.pop(cid, None)
        there = BlobRef(cid, ref.offset - kept.offset, ref.length, ref.sha256)
        found = await trio.to_thread.run_sync(self._here, {number: there})
        if found:
            return found[number]
        if not await trio.to_thread.run_sync(self._packs.has, cid):
            raise KeyError(cid)
        named = units_text(self.options.items_of(number))
        raise Malformed(f"the input of {named} does not match the unit table")

    async def keep(self, number: int, sources: Sequence[PeerId]) -> None:
        """Download the pack with a unit's input to disk, and pin it for the job.

        Raises:
            BlobNotFound: No source has it.
            P2pfleetError: There is no room for it.
        """
        pack = self._pack(number)
        if pack.cid in self._pinned and await trio.to_thread.run_sync(self._packs.has, pack.cid):
            return
        async with self._locks.setdefault(pack.cid, trio.Lock()):
            since = trio.current_time() - ASK_AGAIN_S
            self._failed_at = {key: at for key, at in self._failed_at.items() if at > since}
            asked = [peer for peer in sources if (pack.cid, peer) not in self._failed_at]
            try:
                await self._fetch(self._job, pack, asked)
            except BlobNotFound:
                self._failed_at |= {(pack.cid, peer): trio.current_time() for peer in asked}
                raise
        self._pinned.add(pack.cid)

    def _pack(self, number: int) -> BlobRef:
        pack = self.table.units[number].pack
        cid = self.table.packs[pack]
        return BlobRef(cid, 0, self._sizes[pack], cid_sha256(cid))

    def _here(self, refs: dict[int, BlobRef]) -> dict[int, bytes]:
        """Read the inputs that are stored, in their packs or for other voters."""
        found = self._read(refs)
        if self.search is not None:
            found |= self._read({n: own(ref) for n, ref in refs.items() if n not in found})
        return found

    def _read(self, refs: dict[int, BlobRef]) -> dict[int, bytes]:
        read = self._packs.ranges([(ref.cid, ref.offset, ref.length) for ref in refs.values()])
        return {
            number: data
            for (number, ref), data in zip(refs.items(), read, strict=True)
            if data is not None and sha256(data) == ref.sha256
        }
