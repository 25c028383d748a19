"""Check the file or folder that results are to go to, before the job is run."""

import os
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.extras import require
from p2pfleet.publishing.records.output_names import (
    ARRAY_FORMATS,
    FORMAT_NAMES,
    FORMATS,
    SUBTITLES,
    evidence_path,
    format_of,
    job_name,
)

OTHER_FORMATS = (
    "7z", "arrow", "ass", "avro", "bin", "bz2", "dat", "db", "doc", "docx", "dta", "duckdb",
    "evidence", "feather", "gz", "h5", "hdf", "hdf5", "htm", "html", "ipc", "jpeg", "jpg", "json",
    "log", "lrc", "lz4", "mat", "md", "mp3", "mp4", "nc", "npy", "ods", "odt", "onnx", "orc", "pdf",
    "pickle", "pkl", "png", "pq", "pt", "pth", "rar", "rdata", "rds", "rtf", "sav", "sbv", "sql",
    "sqlite", "sqlite3", "ssa", "tab", "tar", "tgz", "toml", "ttml", "txt", "wav", "xls", "xlsb",
    "xlsm", "xlsx", "xml", "xz", "yaml", "yml", "zarr", "zip", "zst",
)  # fmt: skip
"""Suffixes of formats that are not written. Such a name surely does not mean a results folder."""
STAGING = ".p2pfleet-new-"
"""Starts the name of the folder inside a results folder where new results are written first."""


def destination(
    to: str | os.PathLike[str], asked: str | None, transcript: bool = False
) -> tuple[Path, str | None]:
    """Interpret the name of a results file or folder, and check that it can be written.

    Args:
        to: A file or a folder.
        asked: The file's format; ``None`` takes it from the name.
        transcript: The results may be a transcript, so a name can ask for subtitles.

    Returns:
        The absolute path and the format, which is ``None`` for a results folder.

    Raises:
        P2pfleetError: Such a file cannot be written.
    """
    if os.fspath(to) == "-":
        raise usage_error("results cannot go to standard output.", f"Name a {FORMAT_NAMES} file.")
    path = Path(to).expanduser().absolute()
    suffix = "" if asked or os.path.isdir(path) else path.suffix.lower().removeprefix(".")
    if suffix in SUBTITLES and transcript:
        check_writable(path)
        return path, suffix
    if suffix in (*OTHER_FORMATS, *SUBTITLES):
        raise unsupported_format(path, suffix)
    form = asked or (format_of(path) if suffix else None)
    if form is None:
        check_writable(path, folder=True)
        return path, None
    if form not in FORMATS:
        raise usage_error(
            f"unknown results format {form!r}.", f"Choose one of {', '.join(FORMATS)}."
        )
    if form not in ARRAY_FORMATS:
        require("pyarrow", f"writing {path.name}")
    check_writable(path)
    check_writable(evidence_path(path))
    return path, form


def unsupported_format(path: Path, suffix: str) -> P2pfleetError:
    """Return the error for a file name whose format these results do not have."""
    why = ": only the command transcribe gives subtitles" if suffix in SUBTITLES else ""
    return usage_error(
        f"{path.name}: these results cannot be written as .{suffix}{why}.",
        f"Name a {FORMAT_NAMES} file, or a folder.",
    )


def check_writable(path: Path, folder: bool = False) -> None:
    """Raise :class:`P2pfleetError` unless a file or a ``folder`` can be written at ``path``.

    Folders above it may be missing. Whoever writes it creates them.
    """
    path = path.absolute()
    try:
        if not folder and path.exists() and not path.is_file():
            raise OSError("it is a folder" if path.is_dir() else "it is not a regular file")
        places = (path, *path.parents) if folder else tuple(path.parents)
        nearest = next(filter(os.path.lexists, places), places[-1])
        if not nearest.is_dir():
            raise OSError(f"{nearest} is not a folder")
        for name in path.relative_to(nearest).parts:
            with suppress(FileNotFoundError):
                (nearest / name).lstat()  # fails for a name that is too long
        # Permissions do not tell what a network share or a special file system accepts.
        probe = nearest / f".p2pfleet-{secrets.token_hex(8)}"
        probe.touch(exist_ok=False)
        probe.unlink()
    except OSError as error:
        raise usage_error(
            f"{path} cannot be written: {error.strerror or error}.", "Choose another path."
        ) from error


def check_results_folder(folder: Path, job: str | None = None, create: bool = True) -> Path:
    """Return the absolute path of ``folder``, and ``create`` it if it is missing.

    It must be empty, or hold earlier results. For a ``job`` that is published already, these may
    lack their report. Raises :class:`P2pfleetError`.
    """
    folder = folder.expanduser().absolute()
    try:
        if create:
            folder.mkdir(parents=True, exist_ok=True)
        names = sorted(os.listdir(folder)) if folder.exists() else []
    except OSError as error:
        raise usage_error(
            f"results cannot be written to {folder}: {error.strerror or error}.",
            "Choose another --output.",
        ) from error
    is_ours = any(one.startswith(STAGING) for one in names) or job_name(folder) is not None
    if names and not is_ours and (job is None or not _is_cut_off(names)):
        raise usage_error(
            f"{folder} is not empty ({names[0]!r} is in it).",
            "Choose a new or empty folder for --output, or one with earlier results.",
        )
    return folder


def clear_staging(folder: Path) -> None:
    """Delete what interrupted commands had begun to write into a results folder."""
    for left in list(folder.glob(f"{STAGING}*")):
        with suppress(OSError):  # renamed first, so that a command that still writes notices it
            shutil.rmtree(left.rename(folder / f"{STAGING}{secrets.token_hex(4)}"))


def _is_cut_off(names: list[str]) -> bool:
    """Whether these are outputs without their evidence, as an interrupted export can leave."""
    from p2pfleet.evidence.writer import OWN_NAMES  # it is slow to import

    own = set(OWN_NAMES) - {"manifest.json", "report.json"}
    return all(one in own or one.startswith(".") or one.endswith(".new") for one in names)
