"""Find the units whose output does not have the rows that their input calls for."""

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfleet.core.errors import option

MALFORMED = "malformed output"
"""The kind of failure of an item that settled with an output that the model cannot have given."""

_ODD_ONE_IN = 20


def task_misfits(
    shapes: Mapping[int, Sequence[int]],
    rows: Mapping[int, int],
    width: int | None,
    ragged: bool = False,
) -> dict[int, str]:
    """Return why units of ``embed`` or ``classify`` do not have one vector for each row.

    Args:
        shapes: The shape of each finished unit's output.
        rows: The number of input rows in each of them.
        width: The length of a vector; by default that in most units.
        ragged: Each unit may have its own length.
    """
    matrices = [shape for shape in shapes.values() if len(shape) == 2]
    if width is None and matrices:
        width = Counter(shape[1] for shape in matrices).most_common(1)[0][0]
    heights = Counter(shape[0] for shape in matrices)

    def is_padded(height: int, wanted: int) -> bool:
        """Whether it fills up to a fixed batch size, of which most units have a multiple."""
        steps = (step for step in range(height - wanted + 1, height + 1) if height % step == 0)
        return any(
            2 * sum(count for other, count in heights.items() if other % step == 0) >= len(matrices)
            for step in steps
        )

    return {
        unit: f"{MALFORMED}: it has the shape {list(shape)} instead of [{rows[unit]}, {width}]"
        for unit, shape in shapes.items()
        if len(shape) != 2
        or (shape[1] != width and not ragged)
        or shape[0] < rows[unit]
        or (shape[0] > rows[unit] and not is_padded(shape[0], rows[unit]))
    }


def row_misfits(
    name: str, units: NDArray[np.int64], heights: NDArray[np.int64], rows: NDArray[np.int64]
) -> dict[int, str]:
    """Return why units of a table lack one row of the output ``name`` for each input row.

    A model need not give that, so only rare exceptions count. ``heights`` are the output's rows in
    each of the finished ``units``, and ``rows`` the input's; 0 for a unit that is not of a table.
    """
    odd = (rows > 0) & (heights != rows)
    fitting = int(((rows > 1) & ~odd).sum())
    constant = (heights == heights[0]).all()
    if fitting < 2 or constant or odd.sum() > max(1, fitting // _ODD_ONE_IN):
        return {}
    return {
        int(units[at]): f"{MALFORMED}: unlike in other units, {name!r} has {heights[at]} rows for "
        f"{rows[at]} input rows; {option('stack', True)} or a results folder keeps it"
        for at in np.flatnonzero(odd)
    }
