"""Write the outputs of many items to one file, joined to the inputs that they belong to.

``output_spool`` holds the outputs, ``result_rows`` decides the rows and columns, and
``table_writers`` and ``array_writers`` encode them.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pfleet.core.errors import P2pfleetError, option, suggest, usage_error
from p2pfleet.durable_file import replacing
from p2pfleet.extras import require
from p2pfleet.tables.inputs.bundles import Array
from p2pfleet.tables.inputs.reading import Refused
from p2pfleet.tables.outputs.array_writers import write_npz, write_tensors
from p2pfleet.tables.outputs.output_spool import OutputSpools
from p2pfleet.tables.outputs.result_rows import ERROR, UNIT, JobInputs, Join, Names
from p2pfleet.tables.outputs.row_digests import JSON, TEXT, Columns
from p2pfleet.tables.outputs.saved_cells import ARRAY_FORMATS
from p2pfleet.tables.outputs.submit_join import SubmitJoin
from p2pfleet.tables.outputs.task_join import TaskJoin

if TYPE_CHECKING:
    import pyarrow as pa

_RESPONSE = ("id", "custom_id", "response", ERROR)
"""The fields of a line in the output of an OpenAI batch."""

Finished = Iterable[tuple[int, Mapping[str, Array]]]
"""The number and the outputs of each finished item, in any order."""


class Written(NamedTuple):
    """How many ``items`` a file has results of; for a table, its ``rows`` and the failed ones."""

    items: int
    rows: tuple[int, int] | None


class NoResults(P2pfleetError):
    """There is no result to write."""


def write_joined(
    path: Path,
    form: str,
    items: Finished,
    stack: bool,
    job: JobInputs | None = None,
    note: Callable[[str], None] = lambda text: None,
    check: Callable[[], None] = lambda: None,
    inspect: Callable[[Path, Columns, Join], None] = lambda file, columns, join: None,
    then: Callable[[Join], None] = lambda join: None,
) -> Written:
    """Write the results of a job to one file, which replaces an earlier one atomically.

    Args:
        path: The file to write.
        form: The file's format, named by its suffix.
        items: The finished items.
        stack: Store each item's outputs as one row instead of concatenating them.
        job: The job's inputs and failures, if they are known.
        note: Receives remarks for the user, such as a renamed column.
        check: Called before each write to the disk. It may raise, which leaves no file.
        inspect: Receives the finished file under its temporary name, its result columns and its
            rows. It may raise, which leaves the earlier file.
        then: Receives the joined rows once the file is written, to make further files of them.

    Raises:
        P2pfleetError: The file cannot be written, or there is nothing to write.
    """
    if form not in ARRAY_FORMATS:
        require("pyarrow", f"writing {path.name}")
    with joining(path.parent, items, job, note, str(path), stack, form == "parquet") as join:
        if not join.outputs and not join.by_input_row and (form in ARRAY_FORMATS or not join.count):
            raise NoResults(
                "No unit has a final answer, so there is nothing to write.",
                suggest("Check the job's progress with: {}", "job list"),
            )
        with replacing(path) as part:
            with io.BufferedWriter(_CheckedFile(part, check)) as stream:
                _write(stream, form, join, path.parent)
            inspect(part, _result_columns(form, join), join)
        then(join)
        if join.unusable:
            first = min(join.unusable)
            place = "" if join.task and join.task.splits else f" is in row {first + 1}"
            note(
                f"{len(join.unusable):,} of the outputs cannot be used, and a retry would give the "
                f"same ones. The first{place}: {join.unusable[first]}"
            )
        return Written(int(join.done.sum()), join.row_counts())


def _result_columns(form: str, join: Join) -> Columns:
    """Return the columns that hold results and errors; none if the file has no common rows."""
    if form == "jsonl" and join.task and join.task.json_lines:
        return dict.fromkeys(_RESPONSE, JSON)
    if form in ARRAY_FORMATS and join.task is None:
        return {}
    columns = {
        name: TEXT if one.dtype is None else one.dtype.name for name, one in join.results.items()
    }
    if form == "jsonl":
        columns |= {name: JSON for name, one in join.results.items() if one.json}
    names = Names(join.results, lambda text: None)
    if join.task is None:
        columns[names.own(UNIT)] = "int64"
    return {**columns, names.own(ERROR): TEXT}


class _CheckedFile(io.FileIO):
    def __init__(self, path: Path, check: Callable[[], None]) -> None:
        super().__init__(path, "xb")
        self._check = check

    def write(self, data: Any, /) -> int:
        self._check()
        return super().write(data)


def joined_table(
    scratch: Path,
    items: Finished,
    job: JobInputs,
    note: Callable[[str], None] = lambda text: None,
) -> pa.Table:
    """Return the table that :func:`write_joined` writes. Temporary files go to ``scratch``."""
    require("pyarrow", "a table of results")
    from p2pfleet.tables.outputs.table_writers import arrow_table

    with joining(scratch, items, job, note) as join:
        return arrow_table(join)


@contextmanager
def joining(
    scratch: Path,
    items: Finished,
    job: JobInputs | None,
    note: Callable[[str], None],
    subject: str = "The table of results",
    stack: bool = False,
    parquet: bool = False,
) -> Iterator[Join]:
    """Spool the outputs in ``scratch`` and join them. Errors in the block name ``subject``."""
    job = job or JobInputs()
    if job.task and stack:
        raise usage_error(
            f"{subject} cannot be stacked: these results have one row per input row.",
            f"Leave out {option('stack', True)}.",
        )
    # Only some parts of a generation job may have masks, and with them the second output.
    optional = job.task.second if job.task and job.task.whole and job.indexes else ""
    absent = {optional: np.empty(0, np.float32)} if optional else {}
    try:
        scratch.mkdir(parents=True, exist_ok=True)
        with closing(OutputSpools(scratch)) as spools:
            for item, outputs in items:
                spools.add(item, {**absent, **outputs})
            if job.task:
                yield TaskJoin(spools.finish(), job, note)
            else:
                yield SubmitJoin(spools.finish(), job, note, stack=stack, parquet=parquet)
    except Refused as refused:
        raise usage_error(f"{subject} {refused.clause}.", refused.advice) from refused
    except OSError as error:
        raise P2pfleetError(
            f"{subject} cannot be written: {error.strerror or error}.",
            "Free some space or choose another path, then fetch the results again.",
        ) from error


def _write(stream: IO[bytes], form: str, join: Join, scratch: Path) -> None:
    if form in ARRAY_FORMATS:
        (write_npz if form == "npz" else write_tensors)(stream, join, scratch)
        return
    from p2pfleet.tables.outputs import table_writers

    if form == "parquet":
        table_writers.write_parquet(stream, join)
    elif form == "jsonl":
        table_writers.write_jsonl(stream, join)
    else:
        table_writers.write_delimited(stream, join, "," if form == "csv" else "\t")
