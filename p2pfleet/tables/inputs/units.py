"""Turn input files into work units: one unit per array file, unless it is split along an axis.

Tables are cut between rows by ``tables.grouping``.

Splitting axis A into pieces of size S treats each model input as follows:

- Axis A is dynamic: split, and the last piece may be smaller. Split inputs must have equal length.
- Axis A is fixed at the array's length: repeated in every unit.
- Axis A is fixed at S and the array is longer: split; its length must be a multiple of S.
- The input has no axis A: repeated in every unit.

Any other case is an error.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path

import msgspec

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.job import MAX_UNITS
from p2pfleet.core.wire.tensors import MAX_RANK
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs.bundle_file import SUFFIX, read_bundles
from p2pfleet.tables.inputs.bundles import Array, BundleEncoder, bundle_from_arrays
from p2pfleet.tables.inputs.casting import ignore
from p2pfleet.tables.inputs.evidence import stated_of
from p2pfleet.tables.inputs.file_state import FileState, file_state, unchanged
from p2pfleet.tables.inputs.files import MAX_INPUT_BYTES, holds_table, open_input_file
from p2pfleet.tables.inputs.formats.grouping import Grouping
from p2pfleet.tables.inputs.formats.opening import check_no_table
from p2pfleet.tables.inputs.reading import StoredArray, in_memory, naming, read_rows
from p2pfleet.tables.inputs.row_index import RowIndexWriter, printable

_BLOCK_BYTES = 2**18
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
    """Parse a split written as ``AXIS[:SIZE]``. Raises :class:`P2pfleetError`."""
    match = _SPLIT_TEXT.fullmatch(text)
    if match is None:
        raise _split_error(f"{text[:80]!r} is not a valid split.")
    return Split(int(match[1]), int(match[2]) if match[2] else 1)


def units_from_files(
    paths: Iterable[Path],
    signature: ModelSignature,
    split: Split | None = None,
    max_bytes: int = MAX_INPUT_BYTES,
    *,
    columns: str | tuple[str, ...] | None = None,
    sheet: str | None = None,
    header: int | str | None = None,
    rows: RowIndexWriter | None = None,
    note: Callable[[str], None] = ignore,
    warn: Callable[[str], None] = ignore,
) -> Iterator[tuple[str, bytes]]:
    """Cut input files into work units, holding one at a time where the format allows it.

    Args:
        paths: Array files and tables, in the order of the units.
        signature: The model's inputs and outputs.
        split: How to cut the files. Without it an array file is one unit.
        max_bytes: The most memory that the arrays being read may take.
        columns: The columns of a table to use, as ``a,b,c`` or ``first:last``.
        sheet: The sheet to read in each Excel workbook.
        header: Where the header of each table is, as for ``open_table``.
        rows: Receives an entry for each row of a table, unless the split is along another axis.
        note: Called once with each assumption or conversion that the user should know of.
        warn: Called once with each doubtful guess.

    Yields:
        Each unit's name and canonical input bundle. The name is that of the file, ``digits``, or
        of a range in it, ``digits[0:50]``, and may repeat.

    Raises:
        P2pfleetError: While iterating, if a file is refused or modified. The message names it.
    """
    note = cache(note)
    axis = split.axis if split else 0
    grouping = Grouping(
        signature, _table_rows(signature, split), axis, max_bytes, columns, rows, note,
        cache(warn), sheet, header,
    )  # fmt: skip
    count = 0

    def read(path: Path, state: FileState) -> Iterator[tuple[str, bytes]]:
        with unchanged(path, state):
            if path.suffix == SUFFIX:
                yield from read_bundles(path)
            elif holds_table(path):
                yield from _table_units(path, grouping, split, count)
            else:
                check_no_table(sheet, header, str(path))
                yield from _array_units(path, signature, split, max_bytes, note)

    paths = list(paths)
    if 0 < len(results := [one for one in paths if stated_of(one).sha256]) < len(paths):
        warn(
            f"{printable(str(results[0]))} holds results of p2pfleet, but is read as an input. "
            "If that is wrong, move it away."
        )
    # All states come first: a row may be moved from a file that was read to one that was not.
    for path, state in [(path, file_state(path)) for path in paths]:
        stem = "" if path.suffix == SUFFIX else printable(path.stem)
        for part, bundle in read(path, state):
            count += 1
            if count > MAX_UNITS:
                raise P2pfleetError(
                    f"{path}: the inputs give more than {MAX_UNITS} units, the limit for one job.",
                    f"Make larger pieces with {option('split', 'AXIS:SIZE')}, or publish several "
                    "jobs.",
                )
            yield stem + part, bundle


def _array_units(
    path: Path,
    signature: ModelSignature,
    split: Split | None,
    max_bytes: int,
    note: Callable[[str], None],
) -> Iterator[tuple[str, bytes]]:
    encode = BundleEncoder(signature, note)
    with open_input_file(path, signature) as arrays:
        for part, pieces in _pieces(arrays, signature, split, max_bytes):
            yield part, encode(pieces)


def _table_rows(signature: ModelSignature, split: Split | None) -> int | None:
    """Return ``Grouping.size``: 0 if the split cannot be made while the rows stream in."""
    if split is None:
        return None
    lengths = {spec.shape[0] if spec.shape else 0 for spec in signature.inputs}
    return split.size if split.axis == 0 and lengths <= {None, split.size} else 0


def _table_units(
    path: Path, grouping: Grouping, split: Split | None, unit: int
) -> Iterator[tuple[str, bytes]]:
    signature = grouping.signature
    for group in grouping.groups(path, unit):
        arrays = group.take_arrays(signature)
        with naming(path):
            if grouping.size == 0:
                stored = {name: in_memory(array) for name, array in arrays.items()}
                for part, pieces in _pieces(stored, signature, split, grouping.max_bytes):
                    yield part, bundle_from_arrays(pieces, signature)
                continue
            for spec in signature.inputs:
                if spec.shape and spec.shape[0] not in (None, group.count):
                    raise P2pfleetError(
                        f"the model fixes axis 0 of input {spec.name!r} at {spec.shape[0]}, and "
                        f"the rows up to {group.stop} leave a last piece of {group.count}.",
                        "Add or remove rows, or export the model with this axis dynamic.",
                    )
            part = "" if group.whole and split is None else f"[{group.start}:{group.stop}]"
            yield part, bundle_from_arrays(arrays, signature)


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
            f"Split along another axis, or leave {option('split')} out.",
        )
    length = _common_length(cut, arrays, split)
    to_cut = {spec.name: arrays[spec.name] for spec in cut}
    others = {name: array for name, array in arrays.items() if name not in to_cut}
    repeated = read_rows(others, None, max_bytes)
    # Only rows are contiguous in a file, so a split along another axis reads the whole array.
    piece_bytes = sum(array.held_bytes(split.size) for array in to_cut.values())
    pieces_read = max(1, min(_BLOCK_BYTES, max_bytes) // max(1, piece_bytes))
    step = length if split.axis else pieces_read * split.size
    before = (slice(None),) * split.axis
    for first in range(0, length, step):
        count = min(step, length - first)
        block = read_rows(to_cut, None if split.axis else count, max_bytes).items()
        for start in range(0, count, split.size):
            stop = min(start + split.size, count)
            index = (*before, slice(start, stop))
            pieces = {name: array[index] for name, array in block}
            yield f"[{first + start}:{first + stop}]", {**repeated, **pieces}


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
            f"Split with {option('split', f'{split.axis}:{fixed}')}.",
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
    return usage_error(
        message,
        f"Write AXIS or AXIS:SIZE with whole numbers, as in {option('split', '0:50')} for units of "
        "50 rows.",
    )
