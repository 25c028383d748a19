"""Unit tables of ordinary and encrypted jobs, with and without needs and options."""

from collections.abc import Iterable

from p2pfleet.core.model.job import (
    PLAIN,
    MembersTable,
    NeedsTable,
    OptionsTable,
    PrivateNeedsTable,
    PrivateOptionsTable,
    PrivateTable,
    RunOptions,
    SecretBox,
    UnitTable,
)
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.names import MAX_TABLE_BYTES

_TAGGED: dict[bytes, type[UnitTable]] = {
    b"\x95\xa7private": PrivateTable,
    b"\x94\xa5needs": NeedsTable,
    b"\x96\xadprivate needs": PrivateNeedsTable,
    b"\x95\xa7options": OptionsTable,
    b"\x97\xafprivate options": PrivateOptionsTable,
    b"\x96\xa7members": MembersTable,
}
"""The tagged kinds by their first bytes: the array header and the tag."""


START_BYTES = max(map(len, _TAGGED))
_WITH_OPTIONS = (OptionsTable, PrivateOptionsTable, MembersTable)


def kind_of(data: bytes) -> type[UnitTable]:
    """Return the kind of a table, from its first ``START_BYTES`` bytes."""
    return next((kind for start, kind in _TAGGED.items() if data.startswith(start)), UnitTable)


def has_options(start: bytes) -> bool:
    """Return whether a table has options, from its first ``START_BYTES`` bytes."""
    return issubclass(kind_of(start), _WITH_OPTIONS)


def decode_table(data: bytes) -> UnitTable:
    """Decode a unit table of any kind. Raises :class:`Malformed`."""
    table: UnitTable = decode(data, kind_of(data), MAX_TABLE_BYTES)
    return table


def with_needs(table: UnitTable, needs: Iterable[str]) -> UnitTable:
    """Return the table that declares ``needs``; without any, ``table`` itself."""
    declared = tuple(sorted(set(needs)))
    if not declared:
        return table
    if isinstance(table, PrivateTable):
        return PrivateNeedsTable(table.packs, table.units, table.chosen, table.delegate, declared)
    return NeedsTable(table.packs, table.units, declared)


def with_options(table: UnitTable, options: RunOptions) -> UnitTable:
    """Return ``table`` with ``options`` and the needs that they imply. Apply it last."""
    if options == PLAIN:
        return table
    needs = tuple(sorted({*needs_of(table), *options.needs}))
    if isinstance(table, PrivateTable):
        return PrivateOptionsTable(
            table.packs, table.units, table.chosen, table.delegate, needs, options
        )
    return OptionsTable(table.packs, table.units, needs, options)


def for_members(table: UnitTable, boxes: Iterable[SecretBox]) -> MembersTable:
    """Return a complete ``table`` as that of a job whose secret is in ``boxes``."""
    return MembersTable(table.packs, table.units, needs_of(table), options_of(table), tuple(boxes))


def options_of(table: UnitTable) -> RunOptions:
    """Return how the units of a table are executed."""
    return table.options if isinstance(table, _WITH_OPTIONS) else PLAIN


def needs_of(table: UnitTable) -> tuple[str, ...]:
    """Return the needs that a table declares."""
    return table.needs if isinstance(table, NeedsTable | PrivateNeedsTable | MembersTable) else ()
