"""List and hash the files of an ONNX model, through the cache."""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models.cache import cached
from p2pfleet.models.reading import model_files, read_file
from p2pfleet.models.side_files import is_inside, side_file_names


def side_files_of(path: Path) -> list[str]:
    """Return the side files that an ONNX file names within its folder. Raises as ``read_file``."""

    def read() -> list[str]:
        return list(filter(is_inside, side_file_names(read_file(path))))

    return cached("side files", (), read, [path], room=4, stored=list[str])


def onnx_paths(path: Path) -> Iterator[Path]:
    """Yield an ONNX file and its side files, unresolved, so that a changed link is noticed."""
    yield path
    yield from (path.parent / name for name in side_files_of(path))


def cached_model_files(path: Path) -> list[Path]:
    """Return ``model_files(path)``."""

    def find() -> list[bytes]:
        return list(map(os.fsencode, model_files(path)))

    found = cached("model files", (), find, onnx_paths(path), stored=list[bytes])
    return [Path(os.fsdecode(one)) for one in found]


def file_sha256(file: Path) -> bytes:
    """Hash a file of a model. Raises :class:`P2pfleetError`."""

    def compute() -> bytes:
        with os_errors_explained(file), file.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").digest()

    return cached("hash", (), compute, [file], room=1024)  # each tensor may have a side file
