"""Blob transfer messages, for libp2p streams and for admission to the bulk channel."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import CidField, NetworkIdField
from p2pfleet.core.model.job import MAX_BLOB_BYTES, Bytes
from p2pfleet.core.wire.messages import Hash
from p2pfleet.core.wire.names import MAX_PIECES, PIECES_A_GRANT, RANGES_MAX, SMALL_RANGE_BYTES


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class BlobRequest(_Message, frozen=True, tag="want"):
    """Ask for ``length`` bytes from ``offset`` of the blob ``cid``."""

    network: NetworkIdField
    cid: CidField
    offset: Bytes
    length: Bytes


class BlobHeader(_Message, frozen=True, tag="have"):
    """The answer: ``length`` bytes follow (0 with ``found`` false: the sender has it not)."""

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
    """The answer: the bytes of each, in order; none for what the sender has not, and for what would
    make it longer than ``RANGES_BYTES``."""

    ranges: Annotated[
        tuple[Annotated[bytes, Meta(max_length=SMALL_RANGE_BYTES)], ...],
        Meta(min_length=1, max_length=RANGES_MAX),
    ]


BlobMessage = BlobRequest | BlobHeader | RangesRequest | Ranges


# ---- bulk channel ----------------------------------------------------------------------------

PieceMap = Annotated[bytes, Meta(max_length=MAX_PIECES // 8)]
Piece = Annotated[int, Meta(ge=0, lt=MAX_PIECES)]
Pause = Annotated[int, Meta(ge=0, le=3_600_000)]


class TicketRequest(_Message, frozen=True, tag="ticket"):
    """Ask to be let in on the bulk channel."""

    network: NetworkIdField


class Ticket(_Message, frozen=True, tag="admit"):
    """Opens one connection to ``port``, once, within ``lifetime_ms``.

    ``certificate`` is the SHA-256 of the certificate that is shown there.
    """

    port: Annotated[int, Meta(ge=1, le=65_535)]
    ticket: Hash
    certificate: Hash
    lifetime_ms: Pause


class NoTicket(_Message, frozen=True, tag="refuse"):
    """No ticket; worth asking again after ``wait_ms``."""

    wait_ms: Pause


class PiecesRequest(_Message, frozen=True, tag="pieces"):
    """Ask which pieces of a range the peer has, and which of them to fetch from it.

    ``held`` maps the pieces that the sender has or gets elsewhere (bit ``i % 8`` of byte
    ``i // 8``; what is left out is 0), ``most`` is how many it takes now, ``waited_ms`` how long it
    has been without any.
    """

    network: NetworkIdField
    cid: CidField
    offset: Bytes
    length: Annotated[int, Meta(ge=1, le=MAX_BLOB_BYTES)]
    held: PieceMap
    most: Annotated[int, Meta(ge=1, le=PIECES_A_GRANT)]
    waited_ms: Pause


class Pieces(_Message, frozen=True, tag="holds"):
    """The answer: which pieces are here, and which of them to ask for now.

    ``complete``: all of them, and their hash was checked; then ``held`` is empty. An empty
    ``take`` means to come back after ``wait_ms``.
    """

    complete: bool
    held: PieceMap
    take: Annotated[tuple[Piece, ...], Meta(max_length=PIECES_A_GRANT)]
    wait_ms: Pause


BulkMessage = TicketRequest | Ticket | NoTicket | PiecesRequest | Pieces
