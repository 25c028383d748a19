"""Turn a task's table into a pandas DataFrame."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pyarrow as pa


def frame_of(table: pa.Table, given: Any, documents: list[int] | None) -> Any:
    """Convert ``table``, and restore what Arrow cannot hold if the input ``given`` is from pandas.

    ``documents`` has the input row of each result, if an input row can have several.
    """
    import pyarrow as pa

    pd = import_module("pandas")  # the caller's own; it is no dependency
    frame = table.to_pandas()
    nullable = {pa.uint64(): pd.UInt64Dtype()}
    integers = {one.name for one in table.schema if pa.types.is_integer(one.type)}
    for at, (name, column) in enumerate(frame.items()):
        if name in integers and column.dtype == float:  # which would round long ids
            exact = table[name].to_pandas(types_mapper=lambda to: nullable.get(to, pd.Int64Dtype()))
            frame.isetitem(at, exact.array)
    if not isinstance(given, pd.DataFrame | pd.Series):
        return frame
    if documents is not None:
        return frame.set_axis(given.index.take(documents))
    given = given.iloc[: len(frame)]
    frame.index = given.index
    for at, (label, column) in enumerate(given.items() if given.ndim == 2 else ()):
        if at < frame.shape[1] and frame.columns[at] in (label, f"input_{label}"):
            frame.isetitem(at, column)
    return frame
