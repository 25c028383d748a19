"""Check the file or folder that results are to go to, before the job is run."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.extras import require

FORMATS = ("npz", "safetensors", "parquet", "csv", "tsv", "jsonl")
MAX_REPORT_BYTES = 256 * 2**20
EVIDENCE_SUFFIX = ".evidence"


def format_of(path: Path) -> str | None:
    """Return the format of results that a file's name implies, if any."""
    suffix = path.suffix.lower().removeprefix(".")
    suffix = "jsonl" if suffix == "ndjson" else suffix
    return suffix if suffix in FORMATS else None


def evidence_path(file: Path) -> Path:
    """Return where the evidence of a results file is saved."""
    return file.with_name(file.name + EVIDENCE_SUFFIX)


def destination(to: str | os.PathLike[str], asked: str | None) -> tuple[Path, str | None]:
    """Interpret the name of a results file or folder.

    Args:
        to: A file or a folder.
        asked: The file's format; ``None`` takes it from the name.

    Returns:
        The absolute path and the format, which is ``None`` for a results folder.

    Raises:
        P2pfleetError: Such a file cannot be written.
    """
    path = Path(to).expanduser().absolute()
    form = asked or (None if path.is_dir() else format_of(path))
    if form is None:
        return path, None
    if form not in FORMATS:
        raise usage_error(
            f"unknown results format {form!r}.", f"Choose one of {', '.join(FORMATS)}."
        )
    if path.is_dir():
        raise usage_error(f"{path} is a folder.", f"Name a file, as in results.{form}.")
    if form not in ("npz", "safetensors"):
        require("pyarrow", f"writing {path.name}")
    if not path.parent.is_dir():
        raise usage_error(f"the folder {path.parent} does not exist.", "Create it first.")
    if not os.access(path.parent, os.W_OK | os.X_OK):
        raise usage_error(f"{path} cannot be written: permission denied.", "Choose another folder.")
    return path, form


def check_results_folder(folder: Path, job: str | None = None) -> Path:
    """Create ``folder`` if it is missing, and return its absolute path.

    It must be empty, or hold earlier results of the job whose full id is ``job``: outputs of two
    jobs in one folder would prove nothing. Raises :class:`P2pfleetError`.
    """
    folder = folder.expanduser().absolute()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        names = sorted(entry.name for entry in folder.iterdir())
        if not os.access(folder, os.W_OK | os.X_OK):
            raise PermissionError("permission denied")
    except OSError as error:
        raise usage_error(
            f"results cannot be written to {folder}: {error.strerror or error}.",
            "Choose another --output.",
        ) from error
    if names and (job is None or not _holds_nothing_else(folder, names, job)):
        raise usage_error(
            f"{folder} is not empty ({names[0]!r} is in it).",
            "Choose a new or empty folder for --output; a results folder contains exactly one job.",
        )
    return folder


def clear_results_folder(folder: Path, job: str) -> None:
    """Delete the results of ``job`` in ``folder``, unless it holds anything else."""
    from p2pfleet.jobs.results.writer import OWN_NAMES

    with suppress(P2pfleetError, OSError):
        for entry in check_results_folder(folder, job).iterdir():
            if entry.name in OWN_NAMES and entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name.startswith(OWN_NAMES):  # also a file that is not renamed yet
                entry.unlink()


def _holds_nothing_else(folder: Path, names: list[str], job: str) -> bool:
    """Whether these are results of ``job``, perhaps cut off before the report was written."""
    from p2pfleet.jobs.results.writer import OWN_NAMES  # it is slow to import

    if not all(one in OWN_NAMES or one.startswith(".") or one.endswith(".new") for one in names):
        return False
    report = folder / "report.json"
    if not report.exists():
        # Outputs come first and the report last: a folder without one was cut off, and its outputs
        # are written again, each under the same name.
        return "manifest.json" not in names
    try:
        if report.stat().st_size > MAX_REPORT_BYTES:
            return False
        return bool(json.loads(report.read_bytes())["job"]["id"] == job)
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return False
