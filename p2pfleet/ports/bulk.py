"""The blob ports: transfer between peers, and storage on disk."""

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from p2pfleet.core.model.ids import Cid, PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.inputs import InputsRequest

Swarm = bool | Callable[[], Sequence[PeerId]]


class BlobNotFound(Exception):
    """No source delivered the blob. The message gives each source's answer."""


class WrongBlob(BlobNotFound):
    """No source delivered the blob, and one sent bytes that do not have its hash."""


class ArrivingPieces(Protocol):
    """A blob that arrives in pieces of PIECE_BYTES, in any order. Thread-safe and resumable."""

    def held(self) -> bytearray:
        """Return a fresh map with one byte per piece: 1 if it is present."""
        ...

    def write(self, piece: int, data: bytes | memoryview) -> bool:
        """Store a piece; ``False`` if already present. Raises :class:`P2pfleetError` if full."""
        ...

    def read(self, piece: int) -> bytes:
        """Return a piece that is present."""
        ...

    def right(self) -> bool:
        """Whether all pieces are present and match the blob's hash. Blocks; changes nothing."""
        ...

    def open(self) -> int | None:
        """Return a descriptor with the pieces at their offsets; ``None`` if the file is gone."""
        ...


class PartialBlob(Protocol):
    """A blob download that can be resumed after a restart."""

    @property
    def ref(self) -> BlobRef: ...

    @property
    def present(self) -> int:
        """The number of leading bytes already stored. ``write`` continues there."""
        ...

    def write(self, data: bytes) -> None:
        """Append. Raises :class:`P2pfleetError` when the quota or the disk is full."""
        ...

    def pieces(self) -> ArrivingPieces | None:
        """Switch to piecewise download, keeping whole pieces; ``None`` if that is unsupported.

        ``write`` is then unusable until ``restart``. Blocks, and raises :class:`P2pfleetError` if
        the whole blob does not fit.
        """
        ...

    def restart(self) -> None:
        """Discard the stored bytes, which turned out to be wrong."""
        ...

    def finish(self) -> bool:
        """Verify the hash and store the blob durably; if it is wrong, restart and return False."""
        ...


class BlobReader(Protocol):
    """Read access to the blobs that a node serves."""

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        """Return the file, offset and length of a blob, which may lie inside a pack."""
        ...

    def ranges(
        self, wanted: Sequence[tuple[Cid, int, int]], room: float = math.inf
    ) -> Iterator[bytes | None]:
        """Lazily yield each (blob, offset, length), unverified; ``None`` if absent or over
        ``room``.
        """
        ...


BlobGate = Callable[[PeerId, Cid, int, int], bool]
"""Whether a peer may fetch a blob's range (offset, length). Must be quick and must not raise."""


class Bulk(Protocol):
    """Resumable, hash-verified transfer of models, tables, packs and outputs.

    Both methods raise :class:`OverBudget` before they ask for more than the traffic limit allows.
    """

    async def fetch(
        self, partial: PartialBlob, sources: Sequence[PeerId], swarm: Swarm = False
    ) -> PeerId:
        """Complete ``partial`` and return the peer that finished it, or raise
        :class:`BlobNotFound`.

        A small blob comes from the first source that has it. A large one comes from several at once
        if ``partial`` supports pieces, which are served to others meanwhile. A source that sends
        wrong bytes is reported and dropped. With ``swarm``, peers that connect during such a
        download become sources too. If it is a function, only those do that it returns and that are
        connected directly, and they take as much load off ``sources`` as they can.
        """
        ...

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        """Fetch ranges into memory and verify them; ``None`` for each that did not arrive.

        Takes ``RANGES_MAX`` ranges of up to ``SMALL_RANGE_BYTES``, or ``REQUESTS_AHEAD`` larger
        ones.
        """
        ...


AnswerInputs = Callable[[PeerId, InputsRequest], Awaitable[tuple[int, ...]]]


class InputPeers(Protocol):
    """Requests between volunteers about inputs. ``answer`` decides those that arrive."""

    answer: AnswerInputs | None

    async def ask(self, peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
        """Return the state of each input at ``peer``; all are ``ABSENT`` if it does not answer."""
        ...


class Packs(BlobReader, Protocol):
    """Blob storage by CID, with a quota and atomic writes."""

    def partial(self, ref: BlobRef) -> PartialBlob:
        """Start or resume a download. The finished range is stored under its own CID."""
        ...

    def add(self, data: bytes, cid: Cid | None = None, owner: bytes | None = None) -> Cid:
        """Store a blob durably, pinned for ``owner``. Raises ``P2pfleetError`` (quota, disk)."""
        ...

    def add_pack(
        self, members: Sequence[bytes], owner: bytes | None = None
    ) -> list[tuple[Cid, int, int]]:
        """Store blobs durably in one file, pinned for ``owner``. Each keeps its own CID too.

        Returns the (pack CID, offset, length) of each.
        """
        ...

    def add_member(self, ref: BlobRef) -> None:
        """Make a range of a stored blob available under its own CID, if it has ``ref``'s hash."""
        ...

    def lacking_bytes(self, refs: Sequence[BlobRef]) -> int:
        """Return the bytes still to download of these whole blobs.

        Raises:
            P2pfleetError: Together they are larger than the quota.
        """
        ...

    def pinned_bytes(self) -> dict[bytes, int]:
        """Return how much each job of another publisher has pinned."""
        ...

    def has(self, cid: Cid) -> bool: ...

    def read(self, cid: Cid) -> bytes:
        """Return a verified blob. Raises KeyError, or :class:`P2pfleetError` if it is damaged."""
        ...

    def read_each(self, cids: Sequence[Cid]) -> Iterator[bytes | Exception]:
        """Lazily yield what :meth:`read` returns or raises for each blob, after one look-up."""
        ...

    def pin_present(self, owner: bytes, cids: Sequence[Cid]) -> set[Cid]:
        """Pin those of ``cids`` that are stored, and return them."""
        ...

    def pin(self, owner: bytes, cids: Sequence[Cid]) -> None:
        """Protect these blobs from eviction until ``owner`` (a job id) unpins them."""
        ...

    def discard(self, cids: Sequence[Cid]) -> None:
        """Delete those of these blobs that nobody has pinned."""
        ...

    def add_models(self, owner: bytes, cids: Sequence[Cid]) -> None:
        """Mark these blobs as the model of another publisher's job, so that they outlast it."""
        ...

    def models(self) -> set[Cid]:
        """Return the blobs that are marked as models."""
        ...

    def release(self, owner: bytes, cids: Sequence[Cid] | None = None) -> None:
        """Let these blobs of another publisher's open job be evicted when room is needed.

        Without ``cids`` the job is over here, and all that only it needed is due for deletion.
        """
        ...

    def unpin(self, owner: bytes, cids: Sequence[Cid] | None = None) -> None:
        """Remove the pins of ``owner`` on ``cids``, or all of its pins."""
        ...
