"""Write the files that a ``make.py`` generates, or compare them with those on disk."""

from __future__ import annotations

import io
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np


def write_or_check(folder: Path, files: Mapping[str, bytes]) -> int:
    """Write ``files`` to ``folder``, or compare them if the argument is ``--check``.

    Returns the exit code: 1 if a file differs.
    """
    if sys.argv[1:] == ["--check"]:
        differing = [
            name for name, data in files.items() if not _is_same((folder / name).read_bytes(), data)
        ]
        print(f"differs: {', '.join(differing)}" if differing else "all files are up to date")
        return 1 if differing else 0
    for name, data in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(data)
        print(f"{name}: {len(data)} bytes")
    return 0


def _is_same(one: bytes, other: bytes) -> bool:
    """Compare ``.npz`` files by their arrays, because zlib versions compress differently."""
    if one == other or not one.startswith(b"PK"):
        return one == other
    with np.load(io.BytesIO(one)) as arrays, np.load(io.BytesIO(other)) as others:
        return list(arrays) == list(others) and all(
            arrays[name].tobytes() == others[name].tobytes() for name in arrays
        )
