"""Check that a results folder is writable and contains no files of another job."""

from __future__ import annotations

import json
import os
from pathlib import Path

from p2pfleet.core.errors import usage_error

MAX_REPORT_BYTES = 256 * 2**20
OWN_FILES = (
    "manifest.json",
    "snapshots.jsonl",
    "frames.jsonl",
    "certificates.jsonl",
    "table.bin",
    "failures.jsonl",
    "signature.json",
    "report.json",
)


def check_results_folder(folder: Path, job: str | None = None) -> Path:
    """Make ``folder`` if it is missing; its absolute path.

    It has to be empty, or hold earlier results of the job whose full id is ``job``: outputs of two
    jobs in one folder would prove nothing. Raises :class:`P2pfleetError`.
    """
    folder = folder.expanduser().absolute()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        names = sorted(entry.name for entry in folder.iterdir())
    except OSError as error:
        raise usage_error(
            f"results cannot be written to {folder}: {error.strerror or error}.",
            "Choose another --output.",
        ) from error
    if not os.access(folder, os.W_OK | os.X_OK):
        raise usage_error(
            f"results cannot be written to {folder}: permission denied.", "Choose another --output."
        )
    if names and (job is None or not _holds_nothing_else(folder, names, job)):
        raise usage_error(
            f"{folder} is not empty ({names[0]!r} is in it).",
            "Choose a new or empty folder for --output; a results folder contains exactly one job.",
        )
    return folder


def _holds_nothing_else(folder: Path, names: list[str], job: str) -> bool:
    """Whether these are results of ``job``, perhaps cut off before the report was written."""
    own = {*OWN_FILES, "outputs", "malformed", "retry"}
    if not all(name in own or name.startswith(".") or name.endswith(".new") for name in names):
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
