"""Choose where a job's results go, and refuse an unusable place before any work is done."""

from __future__ import annotations

import glob
import itertools
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.jobs.results.folder import FORMATS, destination

FORMAT_NAMES = f"{', '.join(f'.{form}' for form in FORMATS[:-1])} or .{FORMATS[-1]}"
MAX_STEM_CHARS = 48


@dataclass(frozen=True)
class Destination:
    """Where results go: a file of format ``form``, or a results folder if that is ``None``."""

    path: Path
    form: str | None = None
    stack: bool = False

    @property
    def is_table(self) -> bool:
        """Whether the file has a column for errors."""
        return self.form not in (None, "npz", "safetensors")


def checked_destination(
    to: Path, reads: Iterable[Path] = (), form: str | None = None, stack: bool = False
) -> Destination:
    """Interpret ``--output``. A results folder is checked when it is created.

    Args:
        to: The option's value.
        reads: Files and folders that the command reads, and must not overwrite.
        form: A format that overrides the file's suffix.
        stack: Stack units along a new first axis.

    Returns:
        The absolute path and its format.

    Raises:
        P2pfleetError: The file cannot be written, or is an input.
    """
    path, form = destination(to, form)
    if form is None:
        if stack:
            raise usage_error(
                "--stack applies only to a single output file, not to a folder.",
                "Name a file, e.g. --output results.npz, or omit --stack.",
            )
        return Destination(path)
    if os.path.exists(path):
        if not path.is_file():
            raise _unusable(f"{path} is not a regular file.")
        if any(_contains(read, path) for read in reads):
            raise _unusable(f"--output {to} would overwrite an input.")
    return Destination(path, form, stack)


def unused_path(stem: str, suffix: str = "", parent: Path = Path()) -> Path:
    """Return ``stem + suffix`` in ``parent``, with a number added if that name is taken."""
    stem = re.sub(r"[^\w.-]+", "_", stem).lstrip("._-")[-MAX_STEM_CHARS:] or "results"
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    paths = (parent / f"{stem}{number}{suffix}" for number in numbers)
    return next(path for path in paths if not os.path.lexists(path))


def results_folder(job: str) -> Path:
    """Return the folder to suggest for a job's results. Writing them there again is harmless."""
    return Path(f"results-{job[:12]}")


def _contains(read: Path, file: Path) -> bool:
    """Return whether ``file`` is ``read``, lies in that folder, or matches that pattern."""
    with suppress(OSError, ValueError):
        if not os.path.lexists(read):
            return any(map(file.samefile, glob.iglob(str(read), recursive=True)))
        return file.samefile(read) or file.resolve().is_relative_to(read.resolve())
    return False


def _unusable(message: str) -> P2pfleetError:
    return usage_error(message, "Choose another --output.")
