"""Read an input file at once, through the readers that cut it into units."""

from __future__ import annotations

from pathlib import Path

from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.casting import ignore
from p2pfleet.tables.inputs.files import MAX_INPUT_BYTES, holds_table, open_input_file
from p2pfleet.tables.inputs.formats.grouping import Grouping
from p2pfleet.tables.inputs.reading import read_rows


def read_input_file(
    path: Path, signature: ModelSignature, max_bytes: int = MAX_INPUT_BYTES
) -> dict[str, Array]:
    """Read all arrays of a file by input name; together they may take ``max_bytes``.

    Raises:
        P2pfleetError: The file is refused, or is a table with a row that cannot be used.
    """
    if holds_table(path):
        (group,) = Grouping(signature, 0, 0, max_bytes, None, None, ignore).groups(path, 0)
        return group.take_arrays(signature)
    with open_input_file(path, signature) as arrays:
        return read_rows(arrays, None, max_bytes)
