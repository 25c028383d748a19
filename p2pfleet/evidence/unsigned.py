"""Find the files in a results folder that the publisher's signature does not cover."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from p2pfleet.evidence.writer import MALFORMED_FOLDER, RETRY
from p2pfleet.publishing.records.output_names import FORMATS

_DATA = {
    *FORMATS, "arrow", "feather", "h5", "hdf5", "json", "mat", "ndjson", "npy", "ods", "pickle",
    "pkl", "pq", "pt", "pth", "xls", "xlsx",
}  # fmt: skip
_COMPRESSED = (".bz2", ".gz", ".xz", ".zip", ".zst")


class Unsigned(NamedTuple):
    """An entry's ``path`` in the folder, and whether a reader could take it for a result."""

    path: str
    like_result: bool


def unsigned_files(folder: Path, signed: Collection[str]) -> list[Unsigned]:
    """List all that ``folder`` holds besides the paths ``signed`` and the folder ``retry``.

    A link is listed and not followed, unless it has the name of something signed: the content is
    then checked through it.
    """
    return sorted(_walk(folder, signed))


def _walk(folder: Path, signed: Collection[str]) -> Iterator[Unsigned]:
    pending = [""]
    while pending:
        prefix = pending.pop()
        try:
            with os.scandir(folder / prefix) as scan:
                entries = [one for one in scan if prefix + one.name not in signed]
        except OSError:  # it may hold anything
            yield Unsigned(prefix or "./", True)
            continue
        for entry in entries:
            path = prefix + entry.name
            is_folder = os.path.isdir(entry)
            if is_folder and path == RETRY:
                continue
            if is_folder and (path in ("outputs", MALFORMED_FOLDER) or not entry.is_symlink()):
                pending.append(f"{path}/")
                if path.startswith("outputs/") and _like_result(path):
                    yield Unsigned(f"{path}/", True)
            else:
                yield Unsigned(path, is_folder or _like_result(path))


def _like_result(path: str) -> bool:
    """Whether it has the suffix of a data file, or is among the outputs and not hidden."""
    name = PurePosixPath(path.lower())
    if name.suffix in _COMPRESSED:
        name = name.with_suffix("")
    hidden = any(part.startswith(".") for part in name.parts)
    suffix = name.name.rpartition(".")[2] if "." in name.name else ""
    return suffix in _DATA or (path.startswith("outputs/") and not hidden)
