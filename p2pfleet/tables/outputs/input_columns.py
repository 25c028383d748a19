"""Find the type and metadata that a column of several input tables has in the results."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pyarrow as pa

_EXTENSION = {b"ARROW:extension:name", b"ARROW:extension:metadata"}


def agreed(before: dict[bytes, bytes] | None, other: pa.Schema | pa.Field) -> dict[bytes, bytes]:
    """Return the metadata of ``other`` that the tables ``before`` it have too, if there are any."""
    now: dict[bytes, bytes] = other.metadata or {}
    return (
        now if before is None else {key: one for key, one in now.items() if before.get(key) == one}
    )


@dataclass(slots=True)
class InputColumn:
    """A column of the input tables: its ``types``, its ``rows``, and the ``values`` there."""

    types: list[pa.DataType] = field(default_factory=list)
    rows: int = 0
    values: int = 0
    _filled: list[pa.Field] = field(default_factory=list)
    _first: pa.Field | None = None
    _dictionary: pa.Array | None = None
    _dictionaries: int = 0
    _extremes: dict[pa.DataType, pa.Array] = field(default_factory=dict)

    def add(self, array: pa.Array, described: pa.Field) -> None:
        """Take note of some rows and their field."""
        import pyarrow as pa
        import pyarrow.compute as pc

        self.rows += len(array)
        self.values += len(array) - array.null_count
        if array.type not in self.types:
            self.types.append(array.type)
        described = described.with_type(array.type)
        self._first = self._first or described
        # A table without a value in the column has only guessed its type.
        if array.null_count == len(array):
            return
        if not any(one.equals(described, check_metadata=True) for one in self._filled[-1:]):
            self._filled.append(described)
        if hasattr(array, "dictionary") and array.dictionary != self._dictionary:
            self._dictionary, self._dictionaries = array.dictionary, self._dictionaries + 1
        if pa.types.is_integer(array.type) or pa.types.is_timestamp(array.type):
            both = pa.chunked_array([array, self._extremes.get(array.type, array[:0])])
            self._extremes[array.type] = pa.array(list(pc.min_max(both).values()), array.type)

    @property
    def differing(self) -> list[str]:
        """The names of its types in the tables that have values, if there are several."""
        names = list(dict.fromkeys(str(one.type) for one in self._filled))
        return names if len(names) > 1 else []

    def _common(self, kinds: list[pa.DataType]) -> pa.DataType | None:
        """Return a type that holds every value of these ``kinds`` exactly, if there is one."""
        import pyarrow as pa

        if kinds.count(kinds[0]) == len(kinds):
            return kinds[0]
        # The ranges of nested values are unknown, so those may only gain fields.
        ranged = all(pa.types.is_floating(one) or one in self._extremes for one in kinds)
        with suppress(pa.ArrowException):
            schemas, how = (
                [pa.schema({"": one}) for one in kinds],
                ("default", "permissive")[ranged],
            )
            (common,) = pa.unify_schemas(schemas, promote_options=how).types
            for one in kinds:
                self._extremes.get(one, pa.nulls(1, one)).cast(common)
            return common
        return None

    def described(self, name: str, rows: int) -> pa.Field:
        """Return its field in the results of ``rows`` input rows.

        It holds text if no type holds the values of all tables, or Parquet cannot store that.
        """
        import pyarrow as pa
        import pyarrow.parquet as pq

        from p2pfleet.tables.inputs.column_metadata import DTYPE, LABEL, LEVEL

        assert self._first is not None
        first, *others = self._filled or [self._first]
        kind, metadata = first.type, agreed(None, first)
        dtype = {DTYPE: metadata[DTYPE]} if DTYPE in metadata else {}
        for other in others:
            metadata = agreed(metadata, other) | dtype
        if self.rows < rows:  # an index that some tables lack is a plain column
            metadata.pop(LEVEL, None)
        if isinstance(kind, pa.BaseExtensionType) or not metadata.keys() >= _EXTENSION:
            metadata = {key: one for key, one in metadata.items() if key not in _EXTENSION}
        kinds = [one.type for one in (first, *others)]
        if self._dictionaries > 1 and all(map(pa.types.is_dictionary, kinds)):
            # Together the dictionaries may outgrow the type of their indices.
            kinds = [pa.dictionary(pa.int32(), kind.value_type, all(one.ordered for one in kinds))]
        if (common := self._common(kinds)) is not None:
            if common != kinds[0]:
                widest = next((agreed(None, one) for one in others if one.type == common), {})
                metadata.pop(DTYPE, None)
                metadata |= {DTYPE: widest[DTYPE]} if DTYPE in widest else {}
            with suppress(pa.ArrowException):
                pq.ParquetWriter(pa.BufferOutputStream(), pa.schema({name: common})).close()
                return pa.field(name, common, metadata=metadata)
        kept = {key: one for key, one in metadata.items() if key in (LABEL, LEVEL)}
        return pa.field(name, pa.string(), metadata=kept)
