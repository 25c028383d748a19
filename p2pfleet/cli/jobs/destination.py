"""Choose where a job's results go, and refuse an unusable place before any work is done."""

from __future__ import annotations

import glob
import itertools
import os
import re
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.core.errors import usage_error
from p2pfleet.extras import require
from p2pfleet.jobs.results.folder import FORMAT_NAMES as FORMAT_NAMES  # noqa: PLC0414
from p2pfleet.jobs.results.folder import (
    FORMATS,
    check_results_folder,
    check_writable,
    destination,
    evidence_path,
    job_name,
    recordings_path,
    subtitles_path,
    table_path,
)

MAX_STEM_CHARS = 48


@dataclass(frozen=True)
class Destination:
    """Where results go: a file of format ``form``, or a results folder if that is ``None``."""

    path: Path
    form: str | None = None
    stack: bool = False


def checked_destination(
    to: Path,
    reads: Iterable[Path] = (),
    form: str | None = None,
    stack: bool = False,
    *,
    job: str | None = None,
    transcript: bool = False,
) -> Destination:
    """Interpret and check ``--output``, without creating anything.

    Args:
        to: The option's value.
        reads: Files and folders that the command reads, and must not overwrite.
        form: A format that overrides the file's suffix.
        stack: Stack units along a new first axis.
        job: As for ``check_results_folder``.
        transcript: The name may ask for subtitles.

    Returns:
        The absolute path and its format.

    Raises:
        P2pfleetError: It cannot be written, or is an input.
    """
    path, form = destination(to, form, transcript)
    if form is not None:
        _check_no_input(path, reads)
    elif stack:
        raise usage_error(
            "--stack applies only to a single output file, not to a folder.",
            "Name a file, e.g. --output results.npz, or omit --stack.",
        )
    else:
        check_results_folder(path, job, create=False)
        for read in reads if job_name(path) is not None else ():
            if _contains(path / "outputs", read):
                raise usage_error(
                    f"writing {path} would overwrite the input {read}.", "Choose another --output."
                )
    return Destination(path, form, stack)


def check_beside(to: Destination, reads: Iterable[Path], subtitles: bool, transcript: bool) -> None:
    """Check the places of the files that a task saves beside ``to``."""
    if transcript:
        check_writable(listed := recordings_path(to.path, to.form))
        _check_no_input(listed, reads)
    if subtitles:
        check_writable(subtitles_path(to.path, to.form), folder=True)
    # The table's format is known only once the input has been read.
    for form in () if to.form in FORMATS else ("csv", "jsonl", "parquet"):
        table = table_path(to.path, form)
        check_writable(table)
        check_writable(evidence_path(table))
        _check_no_input(table, reads)


def check_one_recording(
    to: Destination, source: object, column: str | None, sheet: str | None, header: int | str | None
) -> None:
    """Refuse a file of subtitles if ``source``, the input of a task, has several recordings."""
    from p2pfleet.jobs.tasks.medium import SOUNDS
    from p2pfleet.jobs.tasks.sources import read_source

    require("pyarrow", "reading a task's input")
    chunks = read_source(source, {"column": column}, [], medium=SOUNDS, sheet=sheet, header=header)
    with closing(chunks):
        if any(count > 1 for count in itertools.accumulate(len(one.items) for one in chunks)):
            raise usage_error(
                f"{to.path.name} can hold the subtitles of one recording, but there are several.",
                f"For a file each, use --subtitles {to.form} --output transcripts.csv.",
            )


def unused_path(stem: str, suffix: str = "", parent: Path = Path()) -> Path:
    """Return ``stem + suffix`` in ``parent``, with a number added if that name is taken."""
    stem = re.sub(r"[^\w.-]+", "_", stem).lstrip("._-")[-MAX_STEM_CHARS:] or "results"
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    paths = (parent / f"{stem}{number}{suffix}" for number in numbers)
    return next(path for path in paths if not os.path.lexists(path))


def _contains(read: Path, file: Path) -> bool:
    """Return whether ``file`` is ``read``, lies in that folder, or matches that pattern."""
    with suppress(OSError, ValueError):
        if not os.path.lexists(read):
            return any(map(file.samefile, glob.iglob(str(read), recursive=True)))
        return file.samefile(read) or file.resolve().is_relative_to(read.resolve())
    return False


def _check_no_input(file: Path, reads: Iterable[Path]) -> None:
    if os.path.exists(file) and any(_contains(read, file) for read in reads):
        raise usage_error(f"writing {file} would overwrite an input.", "Choose another --output.")
