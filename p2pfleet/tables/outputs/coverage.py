"""Say which rows of an output have a result, so that two outputs can be compared row by row.

A row's key is a hash of its table's name and its input columns, and not of what the model gets,
so it stays the same under other options. Equal rows are told apart by their order.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

if TYPE_CHECKING:
    from p2pfleet.tables.inputs.row_index import IndexedRows
    from p2pfleet.tables.outputs.result_rows import Join

ANSWERED, MISSING, FAULTY = range(3)
"""A ``MISSING`` row is unfinished or has failed. A ``FAULTY`` one is unreadable, or its output
cannot be used, so computing it again would not help."""

_KEY = np.dtype("<u8")
_ROW = np.dtype([("key", _KEY), ("state", "u1")])


@dataclass(frozen=True)
class Coverage:
    """The ``key`` and ``state`` of the ``rows`` of an output. A ``partial`` one omits some rows."""

    rows: NDArray[Any]
    partial: bool = False

    @classmethod
    def of(cls, names: Iterable[object], states: ArrayLike, partial: bool = False) -> Coverage:
        """Describe the rows that have these ``names``, which may repeat."""
        encoded = (one if isinstance(one, bytes) else ascii(one).encode() for one in names)
        hashes = (hashlib.sha256(one).digest()[: _KEY.itemsize] for one in encoded)
        keys = np.fromiter(map(int.from_bytes, hashes), _KEY)
        order = np.argsort(keys, kind="stable")
        ordered = keys[order]
        rows = np.empty(len(keys), _ROW)
        copies = np.arange(len(keys)) - np.searchsorted(ordered, ordered)
        rows["key"], rows["state"] = ordered + copies.astype(_KEY), np.asarray(states)[order]
        return cls(rows, partial)

    @classmethod
    def of_join(cls, join: Join, partial: bool) -> Coverage:
        """Describe the rows of ``join`` once they are read. An item of arrays counts as one row."""
        items = [batch.units.fill_null(-1).to_numpy() for batch in join.job.indexed_rows()]
        loose = np.flatnonzero(join.sent[:-1] == 0) if join.task is None else np.zeros(0, int)
        every = np.concatenate([*items, loose])
        states = np.where(join.done[every], ANSWERED, np.where(every < 0, FAULTY, MISSING))
        states[list(join.unusable)] = FAULTY

        def names() -> Iterator[object]:
            for batch in join.job.indexed_rows():
                yield from _names(batch)
            yield from map(join.name_of, loose.tolist())

        return cls.of(names(), states, partial)

    @classmethod
    def decode(cls, data: bytes) -> Coverage:
        """Undo :meth:`encode`. The rest of a damaged last row is ignored."""
        return cls(np.frombuffer(data, _ROW, len(data) // _ROW.itemsize))

    def encode(self) -> bytes:
        """Return the rows, at nine bytes each."""
        return self.rows.tobytes()

    def count(self, state: int) -> int:
        """Count the rows in ``state``."""
        return len(self._keys(state))

    def lacks_results_of(self, old: Coverage) -> bool:
        """Whether ``old`` may have a result for one of the rows that have none here.

        A row that only ``old`` has was deleted from the input, which loses nothing. But it may
        instead be an omitted row, or a missing one whose key has changed, as with other chunks.
        """
        lost = old._keys(ANSWERED)
        lost = lost[~np.isin(lost, self._keys(ANSWERED))]
        unmatched = self.partial or not np.isin(self._keys(MISSING), old.rows["key"]).all()
        return bool(len(lost) if unmatched else np.isin(lost, self.rows["key"]).any())

    def may_lack_results(self, errors: int) -> bool:
        """Like :meth:`lacks_results_of`, if only the old output's number of ``errors`` is known."""
        return bool(self.partial or self.count(MISSING) or self.count(FAULTY) > errors)

    def _keys(self, state: int) -> NDArray[Any]:
        keys: NDArray[Any] = self.rows["key"][self.rows["state"] == state]
        return keys


def _names(batch: IndexedRows) -> list[bytes]:
    """Return each row's table and cells. Pictures, vectors and the like would take too long."""
    import pyarrow as pa
    import pyarrow.compute as pc

    from p2pfleet.tables.outputs.cell_text import plain_text

    columns = [pa.repeat(batch.source, len(batch.units))]
    for array in batch.columns.columns:
        kind = getattr(array.type, "storage_type", array.type)
        if not pa.types.is_nested(kind) and "binary" not in str(kind):
            with suppress(pa.ArrowException, ValueError):  # Parquet holds types that have no text
                columns.append(plain_text(array).fill_null(""))
    wide = (one.cast(pa.large_binary()) for one in columns)
    separator = pa.scalar(b"\xff", pa.large_binary())  # no text has it
    names: list[bytes] = pc.binary_join_element_wise(*wide, separator).to_pylist()
    return names
