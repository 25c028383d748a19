"""Blob transfer messages, for libp2p streams and for admission to the bulk channel."""

from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import CidField, NetworkIdField
from p2pfleet.core.model.job import MAX_BLOB_BYTES, Bytes
from p2pfleet.core.wire.messages import Hash
from p2pfleet.core.wire.names import (
    BLOCK_BYTES,
    MAX_PIECES,
    PIECES_A_GRANT,
    RANGES_MAX,
    SMALL_RANGE_BYTES,
)


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class BlobRequest(_Message, frozen=True, tag="want"):
    """Ask for ``length`` bytes from ``offset`` of the blob ``cid``."""

    network: NetworkIdField
    cid: CidField
    offset: Bytes
    length: Bytes


class BlobHeader(_Message, frozen=True, tag="have"):
    """The answer to a BlobRequest: ``length`` bytes follow, or none if it was not ``found``."""

    found: bool
    length: Bytes


class BlobRange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """``length`` bytes from ``offset`` of the blob ``cid``."""

    cid: CidField
    offset: Bytes
    length: Annotated[int, Meta(ge=1, le=SMALL_RANGE_BYTES)]


class RangesRequest(_Message, frozen=True, tag="some"):
    """Ask for several small ranges at once."""

    network: NetworkIdField
    ranges: Annotated[tuple[BlobRange, ...], Meta(min_length=1, max_length=RANGES_MAX)]


class Ranges(_Message, frozen=True, tag="these"):
    """The requested ranges in order. Missing ones, and those beyond ``RANGES_BYTES``, are empty."""

    ranges: Annotated[
        tuple[Annotated[bytes, Meta(max_length=SMALL_RANGE_BYTES)], ...],
        Meta(min_length=1, max_length=RANGES_MAX),
    ]


class CompressedRequest(_Message, frozen=True, tag="deflate"):
    """Ask for the answer to ``request`` as a BlobHeader and Blocks."""

    request: BlobRequest | RangesRequest


class Block(_Message, frozen=True, tag="block"):
    """The next ``BLOCK_BYTES`` of an answer, or its rest.

    If ``data`` is shorter than that, it is DEFLATE of the differences at each of the ``lags``.
    With ``planes``, they are ordered by their position in a word of four bytes.
    """

    lags: Annotated[tuple[Annotated[int, Meta(ge=1, le=65_535)], ...], Meta(max_length=3)]
    data: Annotated[bytes, Meta(min_length=1, max_length=BLOCK_BYTES)]
    planes: bool = False


BlobMessage = BlobRequest | BlobHeader | RangesRequest | Ranges | CompressedRequest | Block


# ---- bulk channel ----------------------------------------------------------------------------

PieceMap = Annotated[bytes, Meta(max_length=MAX_PIECES // 8)]
Piece = Annotated[int, Meta(ge=0, lt=MAX_PIECES)]
Pause = Annotated[int, Meta(ge=0, le=3_600_000)]


class CompressedInput(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """``length`` bytes in compressed blocks: a closed project's input, before its encryption."""

    length: Bytes
    blocks: tuple[Block, ...]


class TicketRequest(_Message, frozen=True, tag="ticket"):
    """Ask for access to the bulk channel."""

    network: NetworkIdField


class Ticket(_Message, frozen=True, tag="admit"):
    """Admit one connection to ``port``, whose TLS certificate has the SHA-256 ``certificate``."""

    port: Annotated[int, Meta(ge=1, le=65_535)]
    ticket: Hash
    certificate: Hash
    lifetime_ms: Pause


class NoTicket(_Message, frozen=True, tag="refuse"):
    """Refuse a ticket; the peer may ask again after ``wait_ms``."""

    wait_ms: Pause


class PiecesRequest(_Message, frozen=True, tag="pieces"):
    """Ask which pieces of a range the peer has, and which of them to fetch from it.

    ``held`` is a bitmap of the pieces that the sender has or gets elsewhere (bit ``i % 8`` of byte
    ``i // 8``; omitted bytes are 0). It takes ``most`` now and has had none for ``waited_ms``.
    """

    network: NetworkIdField
    cid: CidField
    offset: Bytes
    length: Annotated[int, Meta(ge=1, le=MAX_BLOB_BYTES)]
    held: PieceMap
    most: Annotated[int, Meta(ge=1, le=PIECES_A_GRANT)]
    waited_ms: Pause


class Pieces(_Message, frozen=True, tag="holds"):
    """The pieces that the sender has, and those to ``take`` now (none: retry after ``wait_ms``).

    ``complete`` means that it has all and has verified their hash; ``held`` is then empty.
    """

    complete: bool
    held: PieceMap
    take: Annotated[tuple[Piece, ...], Meta(max_length=PIECES_A_GRANT)]
    wait_ms: Pause


BulkMessage = TicketRequest | Ticket | NoTicket | PiecesRequest | Pieces
