"""The messages between a node and the process that reads a table for it."""

import msgspec

from p2pfleet.core.errors import ExitCode, uses_keywords
from p2pfleet.ports.sandbox import TensorSpec


class Request(msgspec.Struct, frozen=True):
    """What to make of a table.

    Attributes:
        inputs: The model's inputs.
        columns: A list of columns, or the text of ``--columns``.
        axis: The axis along which units are split.
        carry: Send the columns that the model does not use.
        keywords: Messages name options as keyword arguments; see ``for_caller``.
        sheet: The sheet of a workbook.
        header: As for ``open_table``.
    """

    inputs: tuple[TensorSpec, ...]
    columns: str | tuple[str, ...] | None = None
    axis: int = 0
    carry: bool = False
    keywords: bool = msgspec.field(default_factory=uses_keywords)
    sheet: str | None = None
    header: int | str | None = None


class Numbers(msgspec.Struct, frozen=True, array_like=True):
    """Rows of one input, in the model's type and in C order."""

    shape: tuple[int, ...]
    data: bytes


class Block(msgspec.Struct, frozen=True, tag=True):
    """Consecutive rows of a table. The last block has no rows, only the notes.

    Attributes:
        count: The number of rows, including those in ``errors``.
        runs: The good rows, cut wherever their shape changes; each run has every input in order.
        errors: Why a row cannot be used, by its position in the block.
        carried: The unused columns as an Arrow stream; empty if there are none.
        exact: The file is Parquet and needs neither a guess nor a conversion.
        notes: What the reader assumed.
        warnings: Its doubtful guesses, in every block.
    """

    count: int = 0
    runs: list[list[Numbers]] = []
    errors: dict[int, str] = {}
    carried: bytes = b""
    exact: bool = False
    notes: list[str] = []
    warnings: list[str] = []


class Refusal(msgspec.Struct, frozen=True, tag=True):
    """The fields of the :class:`P2pfleetError` that ended the reading."""

    message: str
    advice: str
    code: ExitCode
