"""Check output bundles against the signature of an own job's model, without executing it."""

from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.rows import NO_ROWS, RowLayout, Shape
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.runtime.executor.comparison import flat

SKETCH_COLUMNS: Final = 4
SMALL_BYTES: Final = 1024
"""Above this size, parsing an item costs little beside reading and hashing it."""


class Signature:
    """The expected names, dtypes and shapes of one job's outputs.

    Names, their order and dtypes are certain. A declared shape is not, because onnxruntime only
    warns about a wrong one: an item that breaks it is *suspect* until an execution here decides.
    So is one that lacks the rows which the job's ``layout`` gives it, or that would give a
    task an error row because it is not finite.
    """

    def __init__(self, declared: Sequence[DeclaredOutput], layout: RowLayout = NO_ROWS) -> None:
        self._outputs = tuple(declared)
        self._axis, self._by_row = layout.axis, dict(layout.outputs)
        self._task = layout.task

    def suspects(self, bundles: Sequence[bytes], lengths: Sequence[int] = ()) -> list[int]:
        """Return the positions of the suspect bundles, which should have these ``lengths``.

        Raises:
            Malformed: One of them cannot be an output of the model.
        """
        rows: Sequence[int | None] = lengths or [None] * len(bundles)
        if not self._task and len(bundles) > 1 and len(set(rows)) == 1 and _same_layout(bundles):
            return list(range(len(bundles))) if self._suspect(bundles[0], rows[0]) else []
        return [n for n, bundle in enumerate(bundles) if self._suspect(bundle, rows[n])]

    def learn(self, own: bytes, length: int | None = None) -> None:
        """Take the dtypes of an output computed here, and drop the shapes that it breaks."""
        tensors = decode_bundle(own, len(own))
        self._outputs = tuple(
            replace(one, dtype=mine.dtype, shape=one.shape if _fits(mine, one.shape) else None)
            for mine, one in zip(tensors, self._outputs, strict=True)
        )
        broken = {mine.name for mine in tensors if not self._has_rows(mine, length)}
        self._by_row = {name: shape for name, shape in self._by_row.items() if name not in broken}

    def lacks_rows(self, bundle: bytes, length: int | None) -> bool:
        """Whether a bundle has another shape than the layout gives an item of this ``length``."""
        return not all(self._has_rows(one, length) for one in decode_bundle(bundle, len(bundle)))

    def _has_rows(self, tensor: Tensor, length: int | None) -> bool:
        shape = self._by_row.get(tensor.name)
        return shape is None or (
            _fits(tensor, shape) and length in (None, tensor.shape[self._axis])
        )

    def _suspect(self, bundle: bytes, length: int | None) -> bool:
        tensors, outputs = decode_bundle(bundle, len(bundle)), self._outputs
        if len(tensors) != len(outputs):
            raise Malformed(f"it has {len(tensors)} outputs instead of {len(outputs)}")
        suspect = False
        for tensor, output in zip(tensors, outputs, strict=True):
            if tensor.name != output.name or output.dtype not in (tensor.dtype, None):
                raise Malformed(f"it has another name or dtype in the place of {output.name!r}")
            fits = _fits(tensor, output.shape) and self._has_rows(tensor, length)
            if fits and self._task and tensor.name in self._by_row:
                fits = bool(np.isfinite(flat(tensor)).all())
            suspect = suspect or output.dtype is None or not fits
        return suspect


def check_answer(bundle: bytes, decoding: Decoding, masks: bool) -> int:
    """Return an answer's highest token other than an end token, in a job with ``masks`` or not.

    Raises:
        Malformed: The decoding loop cannot have written ``bundle``.
    """
    tensors = decode_bundle(bundle, len(bundle))
    length = tensors[0].shape[0] if tensors and tensors[0].shape else 0
    expected = [("tokens", "int32", (length,)), ("sketch", "float32", (length, SKETCH_COLUMNS))]
    if masks:
        count = len(tensors[-1].data) // 4 if tensors else 0
        expected.append(("probabilities", "float32", (count,)))
    if [(tensor.name, tensor.dtype, tensor.shape) for tensor in tensors] != expected:
        raise Malformed("it is not tokens and their sketch")
    if not 1 <= length <= decoding.max_tokens:
        raise Malformed(f"it has {length} tokens; 1 to {decoding.max_tokens} are allowed")
    if flat(tensors[0]).min() < 0:
        raise Malformed("it has a negative token")
    return max(set(flat(tensors[0]).tolist()).difference(decoding.end_tokens), default=0)


def _fits(tensor: Tensor, declared: Shape | None) -> bool:
    shape = tensor.shape
    if declared is None or declared == shape:
        return True
    return len(declared) == len(shape) and all(
        want in (None, have) for want, have in zip(declared, shape, strict=True)
    )


def _same_layout(bundles: Sequence[bytes]) -> bool:
    """Whether small bundles differ from the first in their elements only. Takes no Python loop."""
    first = bundles[0]
    if len(first) > SMALL_BYTES or set(map(len, bundles)) != {len(first)}:
        return False
    tensors = decode_bundle(first, len(first))

    def filled(number: bytes, truth: bytes) -> np.ndarray:
        fill = [(truth if one.dtype == "bool" else number) * len(one.data) for one in tensors]
        full = tuple(replace(one, data=data) for one, data in zip(tensors, fill, strict=True))
        return np.frombuffer(encode_bundle(full), np.uint8)

    blank = filled(b"\0", b"\0")
    fixed = ~(blank ^ filled(b"\xff", b"\1"))  # the bits that no element can change
    columns = np.flatnonzero(fixed)
    rows = np.frombuffer(b"".join(bundles), np.uint8).reshape(len(bundles), -1)
    return bool(((rows[:, columns] & fixed[columns]) == blank[columns]).all())
