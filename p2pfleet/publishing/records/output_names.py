"""Name and recognise the files and folders that hold results."""

import json
from contextlib import suppress
from pathlib import Path

ARRAY_FORMATS = ("npz", "safetensors")
FORMATS = (*ARRAY_FORMATS, "parquet", "csv", "tsv", "jsonl")
FORMAT_NAMES = f"{', '.join(f'.{form}' for form in FORMATS[:-1])} or .{FORMATS[-1]}"
SUBTITLES = ("srt", "vtt")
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


def table_path(output: Path, form: str) -> Path:
    """Return where a task's table is saved if ``output`` is a results folder or subtitles.

    It is not inside the folder, which is signed and can be shared without the input's columns.
    """
    return _beside(output, f".table.{form}")


def subtitles_path(output: Path, form: str | None) -> Path:
    """Return the folder for the subtitles that accompany ``output``, which has that format."""
    return _beside(output if form is None else output.with_suffix(""), "-subtitles")


def recordings_path(output: Path, form: str | None) -> Path:
    """Return where the list of a transcript's recordings is saved."""
    return _beside(output if form is None else output.with_suffix(""), "-recordings.csv")


def _beside(path: Path, ending: str) -> Path:
    return Path(f"{path.resolve() if path.name in ('', '..') else path}{ending}")


def job_name(folder: Path) -> str | None:
    """Return the name of the job whose results are in ``folder``; ``None`` if it has none."""
    report = folder / "report.json"
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError):
        if (folder / "certificates.jsonl").exists() and report.stat().st_size <= MAX_REPORT_BYTES:
            return str(json.loads(report.read_bytes())["job"].get("name"))
    return None
