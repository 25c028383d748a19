"""Verify a results file offline, row by row, against the evidence that was saved beside it."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.core.wire.verified import VerifiedSnapshot
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.evidence.file_evidence import FORMAT, TAGS, SignedFile, unpacked
from p2pfleet.evidence.reader import newer_format, read_report
from p2pfleet.evidence.verify import Verification, examine
from p2pfleet.publishing.records.output_names import FORMATS, format_of
from p2pfleet.tables.inputs.reading import open_regular
from p2pfleet.tables.outputs.row_digests import (
    JSON,
    TAG_BYTES,
    TEXT,
    FileDigests,
    digest_file,
    empty_tag,
)

NAMED_MAX = 20
"""How many rows a sentence names."""
_AGAIN = (
    "The publisher can write both files again: after --local, by running the same command again; "
    "otherwise with: p2pfleet job results {} --output FILE"
)


@dataclass(frozen=True, slots=True)
class CheckedFile:
    """A results file that was compared with its evidence.

    Attributes:
        job: What the evidence proves.
        signed: What the publisher signed of the file.
        identical: The file has the bytes that the publisher wrote.
        rows: The number of rows in the file; ``None`` if it was not read by rows.
        different: The rows whose results are not the signed ones, from 1 and without the header.
        unchecked: The file's other columns.
        problems: Why the file is not the one that was signed; ``job`` has its own.
    """

    job: Verification
    signed: SignedFile
    identical: bool = False
    rows: int | None = None
    different: Sequence[int] = ()
    unchecked: Sequence[str] = ()
    problems: Sequence[str] = ()


def check_file(file: Path, evidence: Path, trust: VerifiedSnapshot | None = None) -> CheckedFile:
    """Verify the archive ``evidence``, and compare the result columns of ``file`` with it.

    Raises:
        P2pfleetError: A file is missing, or the evidence cannot be read or has a newer format.
    """
    if not evidence.exists():
        raise usage_error(
            f"{file} cannot be verified without its evidence, and {evidence} does not exist.",
            "If one of them was renamed or moved, name the evidence with --evidence FILE. "
            + _AGAIN.format("ID"),
        )
    try:
        with (
            os_errors_explained(evidence),
            open_regular(evidence) as stream,
            unpacked(stream, TAGS) as folder,
        ):
            job, signed, tags = _examine(evidence, folder, trust)
    except Malformed as error:
        raise P2pfleetError(
            f"{evidence} is not valid evidence: {error}.", f"Copy it again. {_AGAIN.format('ID')}"
        ) from error
    columns = {one.name: one.type for one in signed.columns}
    try:
        found = digest_file(file, signed.form, {})
        identical = found.sha256 == signed.sha256
        form = signed.form if identical else format_of(file) or signed.form
        found = digest_file(file, form, columns) if columns else found
    except P2pfleetError as error:
        if error.code == ExitCode.USAGE:  # a package is missing
            raise
        return CheckedFile(job, signed, problems=[error.message.rstrip(".")])
    if not columns:
        whole = (
            "the file is not the one that was saved; arrays of a plain job are signed as a whole"
        )
        return CheckedFile(job, signed, identical, problems=[] if identical else [whole])
    here, there = np.frombuffer(found.tags, "<u8"), np.frombuffer(tags, "<u8")
    shared = min(len(here), len(there))
    different = np.r_[np.flatnonzero(here[:shared] != there[:shared]), shared : len(here)]
    problems = _problems(signed, found, here, there, different, job.job)
    if problems and form != signed.form:
        problems.append(
            f"the evidence is of a .{signed.form} file: it is of another output, or converting "
            "the file changed values"
        )
    others = [name for name in found.names if name not in columns]
    numbers = (different + 1).tolist()
    return CheckedFile(job, signed, identical, len(here), numbers, others, problems)


def _examine(
    evidence: Path, folder: Path, trust: VerifiedSnapshot | None
) -> tuple[Verification, SignedFile, bytes]:
    """Verify the unpacked ``evidence``. Raises :class:`Malformed` if it signs no file."""
    try:
        claimed = read_report(folder).fields.get("file")
        job = examine(folder, None, trust).verification
        if not all(one.signed for one in (job, *job.retries)):
            raise Malformed("it lacks the publisher's signature, or was changed since")
    except P2pfleetError as error:  # the user does not know the temporary folder
        message = error.message.replace(str(folder), str(evidence))
        raise P2pfleetError(message, error.suggestion, error.code) from error
    version = claimed.get("format") if isinstance(claimed, dict) else None
    if type(version) is int and version > FORMAT:
        raise newer_format(evidence, version, FORMAT)
    try:
        signed = msgspec.convert(claimed, SignedFile)
    except msgspec.ValidationError as error:
        raise Malformed("it describes no results file") from error
    known = (TEXT, JSON, *ITEM_BYTES)
    if signed.form not in FORMATS or any(one.type not in known for one in signed.columns):
        raise Malformed("it names an unknown format or type")
    tags = (folder / TAGS).read_bytes()
    if sha256(tags).hex() != signed.rows_sha256 or len(tags) != signed.rows * TAG_BYTES:
        raise Malformed(f"its {TAGS} is not the one that the publisher signed")
    return job, signed, tags


def _problems(
    signed: SignedFile,
    found: FileDigests,
    here: NDArray[np.uint64],
    there: NDArray[np.uint64],
    different: NDArray[np.int64],
    job: str,
) -> list[str]:
    """Say how the rows ``here`` differ from the signed ones ``there``, and the likely cause."""
    changed = [one.name for one in signed.columns if found.columns[one.name] != one.sha256]
    if not changed:
        return []
    other = (
        f"If this is the evidence of another output, name the right one with --evidence FILE. "
        f"{_AGAIN.format(job[:12])}"
    )
    if missing := [name for name in changed if name not in found.names]:
        return [
            f"the file lacks the signed {_columns(missing)}, so its rows cannot be checked. Keep "
            f"the names exactly as they were saved, in a CSV file on the first line. {other}"
        ]
    problems = []
    if len(here) != len(there):
        problems.append(f"the file has {len(here):,} rows, but {len(there):,} were signed")
    is_signed = np.isin(here[different], there)
    is_empty = here[different] == np.frombuffer(empty_tag(len(signed.columns)), "<u8")
    foreign, moved = different[~is_signed & ~is_empty], different[is_signed & ~is_empty]
    if is_empty.any():
        problems.append(f"{_rows(different[is_empty])} neither a result nor an error")
    if len(foreign):
        where = f" (in the {_columns(changed)})" if len(here) == len(there) else ""
        problems.append(f"{_rows(foreign)} results that were not signed{where}")
    if len(moved):
        problems.append(
            f"{_rows(moved)} the results that were signed for another row. Sorting, adding or "
            "removing rows has the same effect as exchanging results: verify the file as it was "
            "saved"
        )
    if len(foreign) > max(1, len(here) // 2):
        problems.append(
            "most rows differ. A program that rounds numbers or changes the encoding does that, "
            f"as spreadsheets do when they save. {other}"
        )
    return problems or [f"the values in the {_columns(changed)} are not the signed ones"]


def _rows(rows: NDArray[np.int64]) -> str:
    """Return the subject and verb of a sentence about some rows."""
    named = ", ".join(str(row + 1) for row in rows[:NAMED_MAX].tolist())
    more = f" and {len(rows) - NAMED_MAX:,} more" if len(rows) > NAMED_MAX else ""
    return f"row {named} has" if len(rows) == 1 else f"rows {named}{more} have"


def _columns(names: Sequence[str]) -> str:
    return f"column{'s' if len(names) > 1 else ''} {', '.join(map(repr, names))}"
