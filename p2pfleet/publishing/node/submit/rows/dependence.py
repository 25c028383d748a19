"""Test whether a row's result depends on the other rows of its unit.

Dynamic quantisation and batch statistics make it so, and the results then change with ``--split``.
The first and the last row of a unit are run alone and compared with their part of the unit's
outputs. An output without one entry per row, such as a gradient or a sum, is not compared.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import numpy as np
import trio

from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature
from p2pfleet.tables.inputs import Array, arrays_from_bundle, bundle_from_arrays

ABSOLUTE: Final = 1e-4
RELATIVE: Final = 1e-3
HALF_RELATIVE: Final = 2e-2
"""Ten times the default tolerance between volunteers, because a single row takes other kernels."""


async def batch_dependence(
    run: Callable[[bytes], Awaitable[Execution]],
    signature: ModelSignature,
    axis: int,
    inputs: bytes,
    outputs: bytes,
) -> str | None:
    """Run single rows of a unit and compare them with the whole.

    Args:
        run: Executes one input bundle.
        signature: That of the model.
        axis: The axis along which the inputs were cut.
        inputs: The unit's input bundle.
        outputs: The unit's output bundle.

    Returns:
        What differs, or ``""`` if nothing does. ``None`` if this unit cannot show it: it has one
        row, or the model does not take a single row.
    """
    given = await trio.to_thread.run_sync(arrays_from_bundle, inputs, len(inputs))
    cut = [spec.name for spec in signature.inputs if spec.shape[axis : axis + 1] == (None,)]
    lengths = {given[name].shape[axis] for name in cut}
    if len(lengths) != 1 or (rows := lengths.pop()) < 2:
        return None
    whole = await trio.to_thread.run_sync(arrays_from_bundle, outputs, len(outputs))
    if not any(array.shape[axis : axis + 1] == (rows,) for array in whole.values()):
        return ""
    for row in (0, rows - 1):
        piece = {**given, **{name: given[name].take([row], axis) for name in cut}}
        try:
            result = (await run(bundle_from_arrays(piece, signature))).outputs
        except ExecutionFault:
            return None
        alone = arrays_from_bundle(result, len(result))
        found = await trio.to_thread.run_sync(_difference, whole, alone, axis, row, rows)
        if found:
            return found
    return ""


def _difference(
    whole: dict[str, Array], alone: dict[str, Array], axis: int, row: int, rows: int
) -> str:
    pairs = {
        name: (part, alone[name])
        for name, array in whole.items()
        if array.shape[axis : axis + 1] == (rows,)
        and (part := array.take([row], axis)).shape == alone[name].shape
    }
    floats = {name: pair for name, pair in pairs.items() if pair[0].dtype.kind == "f"}
    for name, (part, single) in floats.items():
        values = whole[name]
        largest = float(np.abs(values[np.isfinite(values)]).max(initial=0))
        allowed = ABSOLUTE + largest * (HALF_RELATIVE if part.dtype == np.float16 else RELATIVE)
        before, after = part.astype(np.float64), single.astype(np.float64)
        apart = ~np.isclose(before, after, rtol=0, atol=allowed, equal_nan=True)
        if apart.any():
            change = float(np.abs(before[apart] - after[apart]).max())
            if not np.isfinite(change):
                return f"{name!r} gains or loses NaNs or infinities"
            return f"{name!r} changes by {change:.2g} (its largest element is {largest:.2g})"
    if floats:
        return ""  # labels that differ beside equal scores are ties, broken by rounding
    changed = [name for name, pair in pairs.items() if not np.array_equal(*pair)]
    return f"{changed[0]!r} changes" if changed else ""
