"""Write the outputs of many units to one file, joined to the inputs that they belong to.

``output_spool`` holds the outputs, ``result_rows`` decides the rows and columns, and
``table_writers`` and ``array_writers`` encode them.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING

from p2pfleet.adapters.inputs.array_writers import write_npz, write_tensors
from p2pfleet.adapters.inputs.output_spool import SpooledOutput
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.adapters.inputs.result_rows import JobInputs, Join
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.extras import require

if TYPE_CHECKING:
    import pyarrow as pa

ARRAY_FORMATS = ("npz", "safetensors")
FORMATS = (*ARRAY_FORMATS, "parquet", "csv", "tsv", "jsonl")


def write_joined(
    path: Path,
    form: str,
    units: Iterable[tuple[int, bytes]],
    stack: bool,
    job: JobInputs | None = None,
    note: Callable[[str], None] = lambda text: None,
) -> int:
    """Write the results of a job to one file, which replaces an earlier one atomically.

    Args:
        path: The file to write.
        form: One of :data:`FORMATS`.
        units: The number and canonical output bundle of each finished unit, in ascending order.
        stack: Store each unit's outputs as one row instead of concatenating them.
        job: The job's inputs and failures, if they are known.
        note: Receives remarks for the user, such as a renamed column.

    Returns:
        The number of finished units.

    Raises:
        P2pfleetError: The file cannot be written, or there is nothing to write.
    """
    if form not in ARRAY_FORMATS:
        require("pyarrow", f"writing {path.name}")
    part = path.with_name(f".{path.name[:48]}.{secrets.token_hex(8)}.part")
    with _joining(str(path), path.parent, units, job, stack, form == "parquet", note) as join:
        if not join.outputs and not join.by_input_row and (form in ARRAY_FORMATS or not join.count):
            raise P2pfleetError(
                "No unit has a final answer, so there is nothing to write.",
                "Check the job's progress with: p2pfleet job list",
            )
        try:
            with part.open("xb") as stream:
                _write(stream, form, join, path.parent)
                stream.flush()
                os.fsync(stream.fileno())
            part.replace(path)
        finally:
            part.unlink(missing_ok=True)
        return int(join.done.sum())


def joined_table(
    scratch: Path,
    units: Iterable[tuple[int, bytes]],
    job: JobInputs,
    note: Callable[[str], None] = lambda text: None,
) -> pa.Table:
    """Return the table that :func:`write_joined` writes. Temporary files go to ``scratch``."""
    require("pyarrow", "a table of results")
    from p2pfleet.adapters.inputs.table_writers import arrow_table

    with _joining("The table of results", scratch, units, job, False, False, note) as join:
        return arrow_table(join)


@contextmanager
def _joining(
    subject: str,
    scratch: Path,
    units: Iterable[tuple[int, bytes]],
    job: JobInputs | None,
    stack: bool,
    parquet: bool,
    note: Callable[[str], None],
) -> Iterator[Join]:
    """Spool the outputs, and explain errors that occur in the block."""
    try:
        with ExitStack() as spools:
            outputs: dict[str, SpooledOutput] = {}
            for count, (unit, bundle) in enumerate(units):
                tensors = decode_bundle(bundle, len(bundle))
                for tensor in () if count else tensors:
                    output = SpooledOutput(scratch, tensor.dtype)
                    outputs[tensor.name] = spools.enter_context(closing(output))
                if {tensor.name for tensor in tensors} != outputs.keys():
                    raise Refused(
                        f"cannot hold unit {unit}: its outputs have other names than the first's",
                        "Fetch a folder instead, with one file per unit: --output DIR",
                    )
                for tensor in tensors:
                    outputs[tensor.name].add(unit, tensor)
            for output in outputs.values():
                output.finish()
            yield Join(outputs, job or JobInputs(), stack=stack, parquet=parquet, note=note)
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
    from p2pfleet.adapters.inputs import table_writers

    if form == "parquet":
        table_writers.write_parquet(stream, join)
    elif form == "jsonl":
        table_writers.write_jsonl(stream, join)
    else:
        table_writers.write_delimited(stream, join, "," if form == "csv" else "\t")
