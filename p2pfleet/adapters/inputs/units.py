"""Turn input files into work units: one unit per file, unless it is split along an axis.

Splitting axis A into pieces of size S treats each model input as follows:

- Axis A is dynamic: split, and the last piece may be smaller. Split inputs must have equal length.
- Axis A is fixed at the array's length: repeated in every unit.
- Axis A is fixed at S and the array is longer: split; its length must be a multiple of S.
- The input has no axis A: repeated in every unit.

Any other case is an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from p2pfleet.adapters.inputs.bundles import Array, bundle_from_arrays
from p2pfleet.adapters.inputs.files import MAX_INPUT_BYTES, open_input_file
from p2pfleet.adapters.inputs.reading import StoredArray, read_rows
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.job import MAX_UNITS
from p2pfleet.core.wire.tensors import MAX_RANK
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec

_SPLIT_TEXT = re.compile(r"([0-9]{1,3})(?::([0-9]{1,12}))?", re.ASCII)


class Split(msgspec.Struct, frozen=True):
    """Cut inputs along ``axis`` (counted from 0) into pieces of ``size`` (the last may be less)."""

    axis: int
    size: int = 1

    def __post_init__(self) -> None:
        if not 0 <= self.axis < MAX_RANK:
            raise _split_error(
                f"there is no axis {self.axis} to split along: axes count from 0 to {MAX_RANK - 1}."
            )
        if self.size < 1:
            raise _split_error("the pieces of a split cannot be empty.")


def parse_split(text: str) -> Split:
    """The split written as ``AXIS[:SIZE]``. Raises :class:`P2pfleetError`."""
    match = _SPLIT_TEXT.fullmatch(text)
    if match is None:
        raise _split_error(f"{text[:80]!r} is not a valid split.")
    return Split(int(match[1]), int(match[2]) if match[2] else 1)


def units_from_files(
    paths: Iterable[Path],
    signature: ModelSignature,
    split: Split | None = None,
    max_bytes: int = MAX_INPUT_BYTES,
) -> Iterator[tuple[str, bytes]]:
    """The (name, canonical input bundle) of each work unit, in the order of ``paths``.

    A unit is named after its file, ``digits``, or its range in it, ``digits[0:50]``; names are for
    people and may repeat. One unit is held at a time, or a whole file where its format or another
    axis than the first asks for it; ``max_bytes`` of memory at most. Raises :class:`P2pfleetError`
    while iterating, naming the file.
    """
    count = 0
    for path in paths:
        with open_input_file(path, signature) as arrays:
            for part, pieces in _pieces(arrays, signature, split, max_bytes):
                count += 1
                if count > MAX_UNITS:
                    raise P2pfleetError(
                        f"the inputs give more than {MAX_UNITS} units, the limit for one job.",
                        "Make larger pieces with --split AXIS:SIZE, or publish several jobs.",
                    )
                yield path.stem + part, bundle_from_arrays(pieces, signature)


def _pieces(
    arrays: dict[str, StoredArray], signature: ModelSignature, split: Split | None, max_bytes: int
) -> Iterator[tuple[str, dict[str, Array]]]:
    if split is None:
        yield "", read_rows(arrays, None, max_bytes)
        return
    cut = [spec for spec in signature.inputs if _is_cut(arrays[spec.name], spec, split)]
    if not cut:
        # The file holds exactly one piece for a model whose axis is fixed at the piece's size.
        if any(
            split.axis < len(spec.shape) and spec.shape[split.axis] == split.size
            for spec in signature.inputs
        ):
            yield f"[0:{split.size}]", read_rows(arrays, None, max_bytes)
            return
        raise P2pfleetError(
            f"no input of the model has a dynamic axis {split.axis}, so it cannot be split.",
            "Split along another axis, or leave --split out.",
        )
    length = _common_length(cut, arrays, split)
    to_cut = {spec.name: arrays[spec.name] for spec in cut}
    others = {name: array for name, array in arrays.items() if name not in to_cut}
    repeated = read_rows(others, None, max_bytes)
    # Only rows lie in a file one behind the other; for another axis all of it has to be here.
    whole = read_rows(to_cut, None, max_bytes) if split.axis else {}
    index: list[slice] = [slice(None)] * split.axis
    for start in range(0, length, split.size):
        stop = min(start + split.size, length)
        if split.axis:
            pieces = {name: array[(*index, slice(start, stop))] for name, array in whole.items()}
        else:
            pieces = read_rows(to_cut, stop - start, max_bytes)
        yield f"[{start}:{stop}]", {**repeated, **pieces}


def _is_cut(array: StoredArray, spec: TensorSpec, split: Split) -> bool:
    if split.axis >= len(spec.shape):
        return False
    if len(array.shape) <= split.axis:
        # It has too few axes for the model; bundle_from_arrays says so in full.
        return False
    fixed, length = spec.shape[split.axis], array.shape[split.axis]
    if fixed is None:
        return True
    if fixed == length:
        return False
    if fixed != split.size:
        raise P2pfleetError(
            f"the model fixes axis {split.axis} of input {spec.name!r} at {fixed}, and the file "
            f"has {length} there: pieces of {split.size} do not fit.",
            f"Split with --split {split.axis}:{fixed}.",
        )
    if length % fixed:
        raise P2pfleetError(
            f"the model fixes axis {split.axis} of input {spec.name!r} at {fixed}, and the file's "
            f"{length} leave a last piece of {length % fixed}.",
            f"Remove {length % fixed} or add {fixed - length % fixed}, or export the model with "
            "this axis dynamic.",
        )
    return True


def _common_length(cut: list[TensorSpec], arrays: dict[str, StoredArray], split: Split) -> int:
    lengths = {spec.name: arrays[spec.name].shape[split.axis] for spec in cut}
    if len(set(lengths.values())) > 1:
        listed = ", ".join(f"{name!r} has {length}" for name, length in lengths.items())
        raise P2pfleetError(
            f"the inputs to be split differ in length along axis {split.axis}: {listed}.",
            "Give them the same length. An input that is the same for every unit needs a fixed "
            "axis there in the model.",
        )
    length = next(iter(lengths.values()))
    if length == 0:
        raise P2pfleetError(
            f"there is nothing to split: axis {split.axis} has length 0.",
            "Write a file with at least one row.",
        )
    return length


def _split_error(message: str) -> P2pfleetError:
    return P2pfleetError(
        message,
        "Write AXIS or AXIS:SIZE with whole numbers, as in --split 0:50 for units of 50 rows.",
        ExitCode.USAGE,
    )
