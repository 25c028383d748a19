"""Combine the outputs in a results folder into one file, in input order."""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import msgspec

from p2pfleet.core.errors import ExitCode, P2pfleetError

FORMATS = ("npz", "safetensors", "parquet")


class _RetryOf(msgspec.Struct, frozen=True):
    units: tuple[int, ...]


class _Report(msgspec.Struct, frozen=True):
    retry_of: _RetryOf | None


def destination(to: str | os.PathLike[str], asked: str | None) -> tuple[Path, str | None]:
    """The absolute path of ``to``, and the format that is ``asked`` for or that its name means;
    ``None`` stands for a results folder. Raises :class:`P2pfleetError` if no such file can be."""
    path = Path(to).expanduser().absolute()
    suffix = path.suffix.lower().removeprefix(".")
    form = asked or (suffix if suffix in FORMATS and not path.is_dir() else None)
    if form is None:
        return path, None
    if form not in FORMATS:
        raise _wrong(f"unknown results format {form!r}.", f"Choose one of {', '.join(FORMATS)}.")
    if path.is_dir():
        raise _wrong(f"{path} is a folder.", f"Name a file, as in results.{form}.")
    if form == "parquet" and find_spec("pyarrow") is None:
        # Not after a job that took the night.
        raise _wrong(
            f"{path} cannot be written: pyarrow, which writes parquet files, is not installed.",
            "Install it in p2pfleet's environment: pip install pyarrow",
        )
    if not path.parent.is_dir():
        raise _wrong(f"the folder {path.parent} does not exist.", "Create it first.")
    return path, form


def write_results_file(folder: Path, path: Path, form: str, *, stack: bool = False) -> int:
    """Write the outputs of all settled units in a results folder into one file; how many there are.

    What a retry answered stands where the unit stood in the first job. For ``form`` and ``stack``
    see :func:`p2pfleet.adapters.inputs.joined.write_joined`. Raises :class:`P2pfleetError`.
    """
    from p2pfleet.adapters.inputs import read_outputs_file, write_joined

    files = dict(_output_files(folder))
    units = ((unit, read_outputs_file(files[unit])) for unit in sorted(files))
    return write_joined(path, form, units, stack)


def _output_files(folder: Path) -> Iterator[tuple[int, Path]]:
    """Each unit that has an output, by its number in the first job."""
    from p2pfleet.jobs.results.writer import REPORT, RETRY

    numbers: tuple[int, ...] | None = None
    while True:
        for file in (folder / "outputs").glob("[0-9]*.npz"):
            unit = int(file.stem)
            yield (unit if numbers is None else numbers[unit]), file
        folder = folder / RETRY
        if not folder.is_dir():
            return
        report = msgspec.json.decode((folder / REPORT).read_bytes(), type=_Report)
        assert report.retry_of is not None, "only a retry is written there"
        again = report.retry_of.units
        numbers = again if numbers is None else tuple(numbers[unit] for unit in again)


def _wrong(message: str, advice: str) -> P2pfleetError:
    return P2pfleetError(message, advice, ExitCode.USAGE)
