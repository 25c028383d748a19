"""Change the input's columns on their way to the results, keeping their types and metadata."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from p2pfleet.tables.inputs.row_index import taken

if TYPE_CHECKING:
    import pyarrow as pa

OF_SEVERAL = b"p2pfleet.several"
"""In a schema's metadata: the results name each row's table, even if they have only one."""


def expanded(
    columns: pa.RecordBatch, rows: Sequence[int], added: Mapping[str, pa.Array]
) -> pa.RecordBatch:
    """Take ``rows``, which may repeat, and add columns. An input's column gives up its name."""
    import pyarrow as pa

    fields, given = [], columns.schema.names
    for field in columns.schema:
        free = field.name
        while free in added or (free != field.name and free in given):
            free = f"input_{free}"
        fields.append(field.with_name(free))
    fields += [pa.field(name, array.type) for name, array in added.items()]
    arrays = [*(taken(one, rows) for one in columns.columns), *added.values()]
    return pa.record_batch(arrays, schema=pa.schema(fields, columns.schema.metadata))


def bytes_of_rows(batch: pa.RecordBatch) -> int:
    """Estimate the size of the rows, without the dictionaries that they share with other rows."""
    return sum(
        one.indices.nbytes + len(one) * one.dictionary.nbytes // max(1, len(one.dictionary))
        if hasattr(one, "dictionary")
        else one.nbytes
        for one in batch.columns
    )
