"""Encode arrays as canonical tensor bundles and check them against a model's signature.

Numbers are converted to the model's type where they fit (``casting``). Byte order, memory layout
and nonzero bools are normalized.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfleet.core.errors import Malformed, P2pfleetError, option
from p2pfleet.core.model.job import MAX_BLOB_BYTES
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tensors import (
    ITEM_BYTES,
    MAX_RANK,
    MAX_TENSORS,
    Tensor,
    decode_bundle,
    encode_bundle,
)
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs.casting import cast, cast_note, ignore, misfit

Array = npt.NDArray[Any]

# MessagePack counts the bytes of one value in 32 bits.
MAX_TENSOR_BYTES = 2**32 - 1
# The wire format's limit for a tensor's name.
MAX_NAME_LENGTH = 256
_NAMES_SHOWN = 8


def describe(dtype: str, shape: Iterable[int | None]) -> str:
    """Format a dtype and a shape as ``float32[?,3]``, where ``?`` is a dynamic axis."""
    return f"{dtype}[{','.join('?' if axis is None else str(axis) for axis in shape)}]"


def check_names(names: Collection[str], signature: ModelSignature) -> None:
    """Raise :class:`P2pfleetError` unless ``names`` are exactly the model's inputs."""
    wanted = {spec.name for spec in signature.inputs}
    missing = [spec.name for spec in signature.inputs if spec.name not in names]
    extra = sorted(name for name in names if name not in wanted)
    if not missing and not extra:
        return
    faults = [f"{_listed(missing)} missing"] if missing else []
    faults += [f"{_listed(extra)} not an input of the model"] if extra else []
    wants = ", ".join(
        f"{spec.name!r} {describe(spec.dtype, spec.shape)}"
        for spec in signature.inputs[:_NAMES_SHOWN]
    )
    more = ", ..." if len(signature.inputs) > _NAMES_SHOWN else ""
    raise P2pfleetError(
        f"the inputs do not fit the model: {'; '.join(faults)}.",
        f"The model expects {wants}{more}. Use these names: np.savez('inputs.npz', "
        f"**{{name: array}}).",
    )


def bundle_from_arrays(
    arrays: Mapping[str, Array], signature: ModelSignature, note: Callable[[str], None] = ignore
) -> bytes:
    """Encode one unit's inputs as a canonical bundle, in the order of the model's inputs.

    Args:
        arrays: The inputs by name, in any memory layout and byte order.
        signature: The names, ranks and fixed axes that they must have.
        note: Called for each input that is converted to the model's type.

    Raises:
        P2pfleetError: An array does not fit the model, or a value does not fit its type.
    """
    check_names(arrays, signature)
    if len(signature.inputs) > MAX_TENSORS:
        raise P2pfleetError(
            f"the model has {len(signature.inputs)} inputs; a unit carries at most {MAX_TENSORS}.",
            "Join some of them into one tensor inside the model.",
        )
    if not all(1 <= len(spec.name) <= MAX_NAME_LENGTH for spec in signature.inputs):
        raise P2pfleetError(
            f"the model has an input whose name is empty or longer than {MAX_NAME_LENGTH}.",
            "Give it a shorter name when exporting the model.",
        )
    bundle = encode_bundle(
        tuple(_tensor(arrays[spec.name], spec, note) for spec in signature.inputs)
    )
    if len(bundle) > MAX_BLOB_BYTES:
        raise P2pfleetError(
            f"one unit's inputs are {len(bundle)} bytes; at most {MAX_BLOB_BYTES} are allowed.",
            f"Split them into smaller units: {option('split', 'AXIS:SIZE')}.",
        )
    return bundle


class BundleEncoder:
    """:func:`bundle_from_arrays` for many units of one model. Thread-safe.

    Arrays with the types and shapes of the previous unit are not checked again.
    """

    def __init__(self, signature: ModelSignature, note: Callable[[str], None] = ignore) -> None:
        self._signature = signature
        self._note = note
        self._layout: tuple[tuple[str, np.dtype[Any], tuple[int, ...], bytes], ...] = ()

    def __call__(self, arrays: Mapping[str, Array]) -> bytes:
        """Return the bundle of one unit's inputs. Raises as :func:`bundle_from_arrays`."""
        layout = self._layout
        if layout and len(arrays) == len(layout):
            parts: list[Any] = []
            for name, dtype, shape, head in layout:
                array = arrays.get(name)
                if type(array) is not np.ndarray or array.shape != shape or array.dtype != dtype:
                    break
                parts += head, array if array.flags.c_contiguous else array.tobytes()
            else:
                return b"".join(parts)
        bundle = bundle_from_arrays(arrays, self._signature, self._note)
        self._learn(arrays, bundle)
        return bundle

    def _learn(self, arrays: Mapping[str, Array], bundle: bytes) -> None:
        layout, end = [], len(bundle)
        for spec in reversed(self._signature.inputs):
            if spec.dtype == "bool":  # its bytes have to be normalised
                return
            dtype, shape = np.dtype(spec.dtype).newbyteorder("<"), np.shape(arrays[spec.name])
            stop = end - prod(shape) * dtype.itemsize
            empty = Tensor(spec.name, spec.dtype, shape, b"")  # type: ignore[arg-type]
            end = stop - len(encode(empty)) - _extra_length_bytes(end - stop)
            first = spec is self._signature.inputs[0]
            layout.append((spec.name, dtype, shape, bundle[0 if first else end : stop]))
        self._layout = tuple(reversed(layout))


def _extra_length_bytes(size: int) -> int:
    """Return how much longer MessagePack's header of ``size`` bytes is than that of none."""
    return 0 if size < 2**8 else 1 if size < 2**16 else 3


def arrays_from_bundle(bundle: bytes, limit: int) -> dict[str, Array]:
    """Copy the arrays out of a canonical bundle of at most ``limit`` bytes, in its order.

    They are little-endian, in C order and writable. Raises :class:`Malformed`.
    """
    return {tensor.name: _array(tensor) for tensor in decode_bundle(bundle, limit)}


def _tensor(given: Array, spec: TensorSpec, note: Callable[[str], None]) -> Tensor:
    array = _plain_array(given, spec)
    _check_fit(array.dtype, array.shape, spec)
    if array.dtype.name == "bool":
        array = np.asarray(array.view(np.uint8) != 0)
    if array.dtype.name != spec.dtype:
        converted, unfit = cast(array, spec.dtype)
        if unfit.any():
            position = np.unravel_index(np.argmax(unfit), array.shape)
            raise P2pfleetError(
                f"input {spec.name!r} at {[int(index) for index in position]}: "
                f"{misfit(array[position], spec.dtype)}.",
                f"Round or scale the values, or export the model with a {array.dtype.name} input.",
            )
        note(cast_note(spec.name, array.dtype.name, spec.dtype))
        array = converted
    little = array.astype(array.dtype.newbyteorder("<"), copy=False)
    return Tensor(spec.name, spec.dtype, array.shape, little.tobytes(order="C"))  # type: ignore[arg-type]


@lru_cache(maxsize=MAX_TENSORS)  # the units of a job are mostly alike
def _check_fit(dtype: np.dtype[Any], shape: tuple[int, ...], spec: TensorSpec) -> None:
    name, wants = spec.name, describe(spec.dtype, spec.shape)
    comes = describe(dtype.name, shape)
    fault = f"input {name!r} is {comes}, the model expects {wants}"
    if spec.dtype not in ITEM_BYTES:
        raise P2pfleetError(
            f"the model expects {wants} for input {name!r}; this type is not supported.",
            f"Units carry {', '.join(ITEM_BYTES)}.",
        )
    if dtype.name not in ITEM_BYTES:
        raise P2pfleetError(
            f"{fault}: this is not an array of numbers.",
            f"Objects, strings, dates and records are not supported. Use {', '.join(ITEM_BYTES)}.",
        )
    if len(shape) != len(spec.shape):
        raise P2pfleetError(
            f"{fault}: the number of axes differs.",
            "Add an axis with array[None], or remove one with array.reshape(...).",
        )
    axes = zip(spec.shape, shape, strict=True)
    if any(want is not None and want != have for want, have in axes):
        raise P2pfleetError(
            f"{fault}: the fixed axes differ.",
            f"Reshape it, or split a file of many samples with {option('split', 'AXIS:SIZE')}.",
        )
    if len(shape) > MAX_RANK or prod(shape) * ITEM_BYTES[spec.dtype] > MAX_TENSOR_BYTES:
        raise P2pfleetError(
            f"input {name!r} is {comes}: a tensor has at most {MAX_RANK} axes and "
            f"{MAX_TENSOR_BYTES} bytes.",
            f"Split it into smaller units: {option('split', 'AXIS:SIZE')}.",
        )


def _plain_array(given: Array, spec: TensorSpec) -> Array:
    # A masked array's hidden values would be sent, and a list has whatever type numpy guesses.
    if isinstance(given, np.ma.MaskedArray) or not isinstance(given, np.ndarray | np.generic):
        raise P2pfleetError(
            f"input {spec.name!r} is a {type(given).__name__}, the model expects a numpy array "
            f"{describe(spec.dtype, spec.shape)}.",
            f"Use np.asarray(..., dtype={spec.dtype!r}), or .filled(value) for a masked array.",
        )
    return np.asarray(given)


def _array(tensor: Tensor) -> Array:
    dtype = np.dtype(tensor.dtype).newbyteorder("<")
    try:
        array: Array = np.empty(tensor.shape, dtype)
    except (ValueError, MemoryError) as error:
        # An empty tensor may declare axes whose product no machine can count.
        raise Malformed(f"tensor {tensor.name!r}: {error}") from error
    if array.size:
        array.reshape(-1)[:] = np.frombuffer(tensor.data, dtype)
    return array


def _listed(names: list[str]) -> str:
    shown = ", ".join(repr(name[:80]) for name in names[:_NAMES_SHOWN])
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return f"{shown}{more} {'are' if len(names) > 1 else 'is'}"
