"""Unit tables of ordinary and private jobs, with and without needs."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfleet.core.model.job import NeedsTable, PrivateNeedsTable, PrivateTable, UnitTable
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.names import MAX_TABLE_BYTES

_TAGGED: dict[bytes, type[UnitTable]] = {
    b"\x95\xa7private": PrivateTable,
    b"\x94\xa5needs": NeedsTable,
    b"\x96\xadprivate needs": PrivateNeedsTable,
}
"""The tagged kinds by their first bytes: the array header and the tag."""


START_BYTES = max(map(len, _TAGGED))


def _kind(data: bytes) -> type[UnitTable]:
    return next((kind for start, kind in _TAGGED.items() if data.startswith(start)), UnitTable)


def is_private(start: bytes) -> bool:
    """Return whether a table is private, from its first ``START_BYTES`` bytes."""
    return issubclass(_kind(start), PrivateTable)


def decode_table(data: bytes) -> UnitTable:
    """Decode a unit table of any kind. Raises :class:`Malformed`."""
    table: UnitTable = decode(data, _kind(data), MAX_TABLE_BYTES)
    return table


def with_needs(table: UnitTable, needs: Iterable[str]) -> UnitTable:
    """Return the table that declares ``needs``; without any, ``table`` itself."""
    declared = tuple(sorted(set(needs)))
    if not declared:
        return table
    if isinstance(table, PrivateTable):
        return PrivateNeedsTable(table.packs, table.units, table.chosen, table.delegate, declared)
    return NeedsTable(table.packs, table.units, declared)


def needs_of(table: UnitTable) -> tuple[str, ...]:
    """Return the needs that a table declares."""
    return table.needs if isinstance(table, NeedsTable | PrivateNeedsTable) else ()
