"""Cut single rows out of an item's input and output, so that they can be executed alone."""

from collections.abc import Collection, Sequence

import numpy as np
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.runtime.executor.comparison import flat


def cut_rows(
    layout: RowLayout, length: int, rows: Sequence[int], inputs: bytes, outputs: bytes
) -> tuple[bytes, bytes]:
    """Return the input and the output of a call that holds only some rows of an item.

    Args:
        layout: The job's layout, with a ``step``.
        length: The item's rows and padding.
        rows: The rows to keep. The others of their steps are kept too.
        inputs: The item's input bundle.
        outputs: Its output bundle.

    Raises:
        Malformed: A tensor does not have a whole number of entries for each row.
    """
    starts = sorted({row - row % layout.step for row in rows})
    kept = [row for start in starts for row in range(start, min(start + layout.step, length))]

    def cut(bundle: bytes, names: Collection[str]) -> bytes:
        tensors = decode_bundle(bundle, len(bundle))
        return encode_bundle(
            tuple(
                take_rows(t, layout.axis, length, kept) if t.name in names else t for t in tensors
            )
        )

    return cut(inputs, layout.inputs), cut(outputs, dict(layout.outputs))


def take_rows(tensor: Tensor, axis: int, length: int, rows: Sequence[int]) -> Tensor:
    """Keep some rows. A row may be several consecutive entries, as in zero-shot classification."""
    if len(tensor.shape) <= axis or not tensor.data or tensor.shape[axis] % length:
        raise Malformed(f"{tensor.name!r} does not have {length} rows")
    each = tensor.shape[axis] // length
    entries = (np.array(rows)[:, None] * each + np.arange(each)).ravel()
    taken = flat(tensor).reshape(tensor.shape).take(entries, axis)
    return replace(tensor, shape=taken.shape, data=taken.tobytes())
