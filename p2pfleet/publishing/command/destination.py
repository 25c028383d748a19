"""Choose where a job's results go, and refuse an unusable place before any work is done."""

import glob
import itertools
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.evidence.folder import check_results_folder, check_writable, destination
from p2pfleet.extras import require
from p2pfleet.publishing.records.input_files import input_paths
from p2pfleet.publishing.records.output_names import (
    FORMATS,
    SUBTITLES,
    evidence_path,
    job_name,
    recordings_path,
    subtitles_path,
    table_path,
)
from p2pfleet.publishing.records.own_outputs import is_result
from p2pfleet.tables.outputs.output_guard import recorded_inputs

MAX_STEM_CHARS = 48


@dataclass(frozen=True)
class Destination:
    """Where results go: a file of format ``form``, or a results folder if that is ``None``."""

    path: Path
    form: str | None = None
    stack: bool = False


def checked_destination(
    to: Path,
    reads: Sequence[Path] = (),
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
                    f"writing {path} would overwrite the input {read}.",
                    f"Choose another {option('output')}.",
                )
    return Destination(path, form, stack)


def task_destination(
    to: Path,
    source: object,
    options: Mapping[str, Any],
    sheet: str | None = None,
    header: int | str | None = None,
    limit: int | None = None,
) -> Destination:
    """Check the output of a task with these ``options``, and the files that it saves beside it.

    ``source`` is the task's input, in any form. Raises :class:`P2pfleetError`.
    """
    reads, transcript = input_paths(source), "subtitles" in options
    target = checked_destination(to, reads, transcript=transcript)
    for file in getattr(source, "files", ()) if hasattr(type(source), "scanner") else ():
        if os.path.realpath(file) == os.path.realpath(target.path):
            raise usage_error(
                f"{target.path} is a file of the dataset that the task reads.",
                "Pass the folder's path instead, which leaves out earlier results, or choose an "
                f"{option('output')} outside it.",
            )
    _check_beside(target, reads, bool(options.get("subtitles")), transcript)
    if target.form in SUBTITLES and limit != 1 and not isinstance(source, Iterator):
        _check_one_recording(target, source, options["column"], sheet, header)
    return target


def _check_beside(
    to: Destination, reads: Sequence[Path], subtitles: bool, transcript: bool
) -> None:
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


def _check_one_recording(
    to: Destination, source: object, column: str | None, sheet: str | None, header: int | str | None
) -> None:
    """Refuse a file of subtitles if ``source``, the input of a task, has several recordings."""
    from p2pfleet.tasks.listing import resolved
    from p2pfleet.tasks.medium import SOUNDS
    from p2pfleet.tasks.sources import read_source

    require("pyarrow", "reading a task's input")
    source = resolved(source, SOUNDS, column is not None, to.path)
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
        return file.resolve().is_relative_to(read.resolve()) or file.samefile(read)
    return False


def _check_no_input(file: Path, reads: Sequence[Path]) -> None:
    """Refuse a file among the inputs, unless it has earlier results of them, which are not read."""
    if not (os.path.exists(file) and any(_contains(read, file) for read in reads)):
        return
    others = {os.path.realpath(one) for one in reads} - {os.path.realpath(file)}
    if others and is_result(file):
        earlier = recorded_inputs(file)
        if not earlier or others.intersection(earlier):
            return
        pairs = ((Path(one), Path(earlier[0])) for one in others)
        if any(_contains(now, then) or _contains(then, now) for now, then in pairs):
            return
    raise usage_error(
        f"writing {file} would overwrite an input.",
        f"Choose another {option('output')}, or move that file away if it is no input.",
    )
