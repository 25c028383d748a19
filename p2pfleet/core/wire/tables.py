"""Unit tables of ordinary and private jobs."""

from __future__ import annotations

from p2pfleet.core.model.job import PrivateTable, UnitTable
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.names import MAX_TABLE_BYTES

PRIVATE_START = b"\x95\xa7private"
"""How a private table begins: an array of five, of which the first is its tag."""


def decode_table(data: bytes) -> UnitTable:
    """The table of either kind that ``data`` is. Raises :class:`Malformed`."""
    kind = PrivateTable if data.startswith(PRIVATE_START) else UnitTable
    table: UnitTable = decode(data, kind, MAX_TABLE_BYTES)
    return table
