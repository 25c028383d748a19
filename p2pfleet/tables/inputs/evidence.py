"""Recognise a results file of p2pfleet by the evidence beside it, which is not verified here."""

import zipfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pfleet.tables.inputs.reading import open_regular

_MAX_REPORT_BYTES = 256 * 2**20


class Stated(NamedTuple):
    """A file when it was saved; empty without evidence.

    It had results of so many ``units``, and an error in the ``failed`` rows.
    """

    sha256: str = ""
    columns: frozenset[str] = frozenset()
    units: int | None = None
    failed: int = 0


def stated_of(file: Path) -> Stated:
    """Return what the evidence of ``file`` states (``protocol/results.md``)."""
    with (
        suppress(Exception),
        open_regular(Path(f"{file}.evidence")) as stream,
        zipfile.ZipFile(stream) as archive,
        archive.open("report.json") as report,
    ):
        signed = msgspec.json.decode(report.read(_MAX_REPORT_BYTES))["file"]
        columns = frozenset(one["name"] for one in signed["columns"])
        counts = signed.get("units"), int(signed.get("failed", 0))
        return Stated(str(signed["sha256"]), columns, *counts)
    return Stated()
