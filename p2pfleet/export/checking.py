"""Check that volunteers would admit an exported model and that it matches the framework."""

from __future__ import annotations

import numpy as np

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.comparison import ABSOLUTE_UNIT, RELATIVE_UNIT
from p2pfleet.core.rules.comparison import DEFAULTS
from p2pfleet.models.local_model import LocalModel
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.tables.inputs import Array


def admitted(data: bytes, what: str) -> LocalModel:
    """The exported model ``data``, loaded. Raises :class:`P2pfleetError` if volunteers would
    refuse it; ``what`` it was made from is told."""
    try:
        return LocalModel(data)
    except ExecutionFault as fault:
        raise P2pfleetError(
            f"{what} was exported to ONNX, but volunteers would refuse it: {fault.reason}.",
            "Remove the part that breaks the rule (see protocol/volunteers.md).",
        ) from None


def run(model: LocalModel, arrays: dict[str, Array], what: str) -> dict[str, Array]:
    """The outputs of ``model``. Raises :class:`P2pfleetError` if it fails, as ``what`` did not."""
    try:
        return model.run(arrays)
    except ExecutionFault as fault:
        raise P2pfleetError(
            f"{what} was exported to ONNX, but onnxruntime cannot run it: {fault.reason}.",
            "Export a simpler part of the model, or rewrite the unsupported part.",
        ) from None


def apart(wanted: Array, found: Array) -> Array:
    """Where ``found`` is another answer than ``wanted``, element by element; both of one shape.

    Floating numbers may differ by what the same model may differ by between volunteers
    (``protocol/comparison.md``), held against the largest element in their column, along all axes
    but the last. Everything else has to be equal.
    """
    rule = DEFAULTS.get(found.dtype.name)
    if rule is None:
        return np.asarray(wanted != found)
    along = tuple(range(min(wanted.ndim, max(1, wanted.ndim - 1))))
    with np.errstate(invalid="ignore", over="ignore"):
        largest = np.max(
            np.abs(wanted), axis=along, keepdims=True, initial=0, where=np.isfinite(wanted)
        )
        allowed = rule.absolute / ABSOLUTE_UNIT + rule.relative / RELATIVE_UNIT * largest
        near = np.abs(wanted - found) <= allowed
    return np.asarray(~(near | (wanted == found) | (np.isnan(wanted) & np.isnan(found))))


def first_line(error: BaseException) -> str:
    """What a framework's ``error`` says, short enough for a sentence, without a full stop."""
    return (str(error) or type(error).__name__).strip().split("\n")[0].rstrip(".")[:300]
