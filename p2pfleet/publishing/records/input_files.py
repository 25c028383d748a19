"""Expand input arguments (files, folders and glob patterns) into a list of files."""

import glob
import os
import re
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tables.file_names import uncompressed_name

INPUT_SUFFIXES = (".npz", ".npy", ".safetensors", ".parquet")
TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", ".arrow", ".feather")
"""Taken only from a folder without ``INPUT_SUFFIXES``: beside arrays they are labels or logs."""

WORKBOOK_SUFFIXES = (".xlsx", ".xlsm")
"""Taken only from a folder without other tables, which are often their exports."""

_DIGITS = re.compile(r"([0-9]+)")


Select = Callable[[list[Path]], list[Path]]


def input_files(given: Iterable[Path], select: Select = list) -> list[Path]:
    """List the input files in the order given.

    Args:
        given: Files, folders and patterns such as ``scans/**/*.npy``. The files of a folder or a
            pattern are sorted naturally: ``scan9`` before ``scan10``.
        select: Returns those files of a folder or a pattern that are inputs.

    Raises:
        P2pfleetError: An input is missing, empty or not a regular file.
    """
    files = [file for path in given for file in _meant(path, select)]
    for file in files:
        check_file(file, "the input")
    return files


def input_paths(source: object) -> list[Path]:
    """Return the files, folders and patterns that a task's input names; none for texts."""
    if isinstance(source, str | os.PathLike):
        source = [Path(source)]
    if isinstance(source, list | tuple) and all(
        isinstance(one, os.PathLike) or (isinstance(one, str) and os.path.isfile(one))
        for one in source
    ):
        return [Path(os.path.expanduser(one)) for one in source]
    return []


def watched(given: Sequence[Path]) -> Callable[[], list[str]]:
    """Return a function that gives a warning if an input file is no longer as it is now."""

    def states() -> set[tuple[str, int, int]]:
        found = set()
        for path in given:
            with suppress(P2pfleetError, OSError):
                for file in _meant(path):
                    status = file.stat()
                    found.add((str(file), status.st_size, status.st_mtime_ns))
        return found

    before = states()
    return lambda: [
        f"the input has changed since the command started: {name}. The job has it as it was read."
        for name, *_ in sorted(before - states())[:1]
    ]


def check_exists(given: str | os.PathLike[str]) -> None:
    """Raise :class:`P2pfleetError` unless a task's input exists, or is a pattern that matches."""
    name = os.path.expanduser(given)
    matches = () if "\0" in name else glob.iglob(name, recursive=True)
    if not os.path.exists(name) and not any(map(os.path.isfile, matches)):
        raise usage_error(
            f"the input {name[:200]!r} does not exist.",
            "Name a table, a folder or a file."
            + (" To pass one text, put it in a list." if isinstance(given, str) else ""),
        )


def check_file(path: Path, what: str) -> None:
    """Raise :class:`P2pfleetError` about ``what`` unless ``path`` is a readable, non-empty file."""
    try:
        status = path.stat()
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise usage_error(
            f"{what} {path} cannot be read: {reason}.", "Check its name and folder."
        ) from error
    if not stat.S_ISREG(status.st_mode):
        raise usage_error(f"{what} {path} is not a regular file.", "Name a file.")
    if not os.access(path, os.R_OK):
        raise usage_error(
            f"{what} {path} cannot be read: permission denied.", "Check its permissions."
        )
    if status.st_size == 0:
        raise usage_error(f"{what} {path} is empty.", "Create it again.")


def _meant(path: Path, select: Select = list) -> list[Path]:
    if path.is_dir():
        tables = *TABLE_SUFFIXES, *WORKBOOK_SUFFIXES
        files = select(
            [
                one
                for one in path.iterdir()
                if one.suffix.lower() in INPUT_SUFFIXES or _is_table(one, tables)
            ]
        )
        found = [file for file in files if file.suffix.lower() in INPUT_SUFFIXES]
        for suffixes in (TABLE_SUFFIXES, WORKBOOK_SUFFIXES):
            found = found or [file for file in files if _is_table(file, suffixes)]
        if not found:
            raise usage_error(
                f"the folder {path} holds no {', '.join(INPUT_SUFFIXES[:-1])} or "
                f"{INPUT_SUFFIXES[-1]} file, and no .csv, .tsv, .jsonl or .xlsx table.",
                "Name a folder with inputs, or the files themselves.",
            )
        return sorted(found, key=_natural)
    # A file may have a star in its name.
    if not glob.has_magic(str(path)) or os.path.lexists(path):
        return [path]
    matching = map(Path, glob.iglob(str(path), recursive=True))
    found = select([file for file in matching if not file.is_dir()])
    if not found:
        raise usage_error(f"no file matches {str(path)!r}.", "Check the pattern and its folder.")
    return sorted(found, key=_natural)


def _is_table(file: Path, suffixes: tuple[str, ...]) -> bool:
    # Hidden files include the "._name" companions that macOS writes on foreign file systems.
    # Excel puts "~$name" beside a workbook while it is open.
    name = uncompressed_name(file.name)
    return name.endswith(suffixes) and not name.startswith((".", "~$"))


def _natural(path: Path) -> tuple[list[str | int], str]:
    """Return a natural sort key, in which text and numbers alternate."""
    parts = _DIGITS.split(str(path))
    return [int(part) if odd % 2 else part for odd, part in enumerate(parts)], str(path)
