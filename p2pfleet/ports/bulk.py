"""The blob ports: transfer between peers, and storage on disk."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from p2pfleet.core.model.ids import Cid, PeerId
from p2pfleet.core.model.job import BlobRef


class BlobNotFound(Exception):
    """No source delivered the blob; says what each one answered."""


class ArrivingPieces(Protocol):
    """A blob that arrives in pieces of PIECE_BYTES (the last may be shorter), in any order.

    May be used from several threads at once. Survives a restart like the blob itself.
    """

    def held(self) -> bytearray:
        """One byte a piece: 1 if it is here. A copy."""
        ...

    def write(self, piece: int, data: bytes | memoryview) -> bool:
        """Keep one whole piece; ``False`` if it was here already (the first that comes counts).

        Raises :class:`P2pfleetError` when the quota or the disk is full.
        """
        ...

    def read(self, piece: int) -> bytes:
        """The bytes of a piece that is here."""
        ...

    def right(self) -> bool:
        """Whether all pieces are here and have the blob's hash. Changes nothing; blocks."""
        ...

    def open(self) -> int | None:
        """A descriptor to read pieces from, at their place; ``None`` when it is gone."""
        ...


class PartialBlob(Protocol):
    """A blob that is arriving. Survives a restart: what was written is found again."""

    @property
    def ref(self) -> BlobRef: ...

    @property
    def present(self) -> int:
        """Bytes from the start that are there already; the next ``write`` continues there."""
        ...

    def write(self, data: bytes) -> None:
        """Append. Raises :class:`P2pfleetError` when the quota or the disk is full."""
        ...

    def pieces(self) -> ArrivingPieces | None:
        """Let it arrive in pieces from now on; whole pieces that are here stay.

        ``None`` if this one only grows from the front. After it, ``write`` is not for use until
        ``restart``. Blocks; raises :class:`P2pfleetError` when there is no room for all of it.
        """
        ...

    def restart(self) -> None:
        """Throw away what is there (the bytes turned out wrong)."""
        ...

    def finish(self) -> bool:
        """Check the hash and keep the blob durably; ``False`` (and restarted) if it is wrong."""
        ...


class BlobReader(Protocol):
    """Where a serving node looks up what it may give away."""

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        """File, offset and length of the blob ``cid`` (which may be a member of a pack)."""
        ...

    def ranges(
        self, wanted: Sequence[tuple[Cid, int, int]], room: float = math.inf
    ) -> Iterator[bytes | None]:
        """The bytes of each (blob, offset, length), unchecked; ``None`` for what is not here.
        Looked up together, and read as they are taken: ``room`` bytes at most, and ``None`` for
        what does not fit any more."""
        ...


BlobGate = Callable[[PeerId, Cid], bool]
"""Whether a peer may have a blob (or a range of it) from here; must be quick and must not raise."""


class Bulk(Protocol):
    """Models, tables, packs and outputs: large, verified by hash, resumable."""

    async def fetch(self, partial: PartialBlob, sources: Sequence[PeerId]) -> PeerId:
        """Fill ``partial``; returns who completed it.

        Small ones come from the first source that can; large ones, if ``partial`` takes pieces,
        from several at once, and what is here of them is served to others meanwhile. Continues
        where it stands; a source that sends wrong bytes is reported and left. Raises
        :class:`BlobNotFound` when every source failed.
        """
        ...

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        """Ask ``source`` for up to ``RANGES_MAX`` ranges of up to ``SMALL_RANGE_BYTES`` at once,
        or for up to ``REQUESTS_AHEAD`` larger ones, which arrive in memory as well.
        Each in order, its hash checked; ``None`` for what did not come."""
        ...

    @property
    def moved_bytes(self) -> int:
        """Bytes of blobs that were fetched, and that others were given, since the start."""
        ...


class Packs(BlobReader, Protocol):
    """Blobs on disk by CID, within a quota; written atomically, never half."""

    def partial(self, ref: BlobRef) -> PartialBlob:
        """Begin or continue to fetch. The finished range is kept under the CID of its SHA-256."""
        ...

    def add(self, data: bytes, cid: Cid | None = None, owner: bytes | None = None) -> Cid:
        """Keep one blob durably and return its CID, which a caller who has computed it may pass.

        It is pinned for ``owner``. Raises :class:`P2pfleetError` (quota, disk).
        """
        ...

    def add_pack(
        self, members: Sequence[bytes], owner: bytes | None = None
    ) -> list[tuple[Cid, int, int]]:
        """Keep several blobs durably in one file, which is pinned for ``owner``.

        Returns (pack CID, offset, length) of each; each can be located by its own CID as well.
        """
        ...

    def check_room(self) -> None:
        """Write something small. Raises :class:`P2pfleetError` when the disk does not take it."""
        ...

    def has(self, cid: Cid) -> bool: ...

    def read(self, cid: Cid) -> bytes:
        """The blob's bytes, verified. Raises KeyError, or :class:`P2pfleetError` if damaged."""
        ...

    def read_each(self, cids: Sequence[Cid]) -> Iterator[bytes | Exception]:
        """What :meth:`read` returns or raises for each. Looked up together, and read as they are
        taken."""
        ...

    def pin_present(self, owner: bytes, cids: Sequence[Cid]) -> set[Cid]:
        """Those of these that are here; they are pinned for ``owner``."""
        ...

    def pin(self, owner: bytes, cids: Sequence[Cid]) -> None:
        """Keep these as long as ``owner`` (a job id) needs them; the rest may be evicted."""
        ...

    def unpin(self, owner: bytes, cids: Sequence[Cid] | None = None) -> None:
        """Remove the pins of ``owner`` on ``cids``, or all of its pins."""
        ...
