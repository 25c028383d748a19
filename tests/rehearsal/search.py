"""Search every byte of a folder for thousands of short byte strings at once."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np

PIECE = 32
"""The length of a string that is searched for, in bytes."""
BLOCK = 2**20
_WORD, _HASH_BITS = 8, 24


def pieces(data: bytes) -> set[bytes]:
    """Cut ``data`` into pieces, without the uniform ones that other files have by chance."""
    cut = (data[at : at + PIECE] for at in range(0, len(data) - PIECE + 1, PIECE))
    return {one for one in cut if len(set(one)) > 8}


def _hashes(data: bytes) -> np.ndarray:
    words = np.frombuffer(data, np.uint64, len(data) // _WORD)
    mixed = (words[:-1] * np.uint64(0x9E3779B97F4A7C15) + words[1:]) * np.uint64(0xD1B54A32D192ED03)
    return (mixed >> np.uint64(64 - _HASH_BITS)).view(np.int64)


def search(folder: Path, wanted: Iterable[bytes]) -> dict[Path, set[bytes]]:
    """Return the ``wanted`` pieces by the files that have them, at any offset.

    A piece has two aligned words that start within its first eight bytes. Only the places where
    their hash is known are compared, since a regular expression would take hours for the models.
    """
    wanted, found = set(wanted), {}
    known = np.zeros(2**_HASH_BITS, bool)
    starts = b"".join(one[at : at + 2 * _WORD] for one in wanted for at in range(_WORD))
    known[_hashes(starts)[::2]] = True
    files = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    for path in filter(Path.is_file, files):
        with suppress(FileNotFoundError), path.open("rb") as file:  # its node may delete it
            data = b""
            while block := file.read(BLOCK):
                data = data[-PIECE:] + block
                places = (np.flatnonzero(known[_hashes(data)]) * _WORD).tolist()
                near = (at for place in places for at in range(place - _WORD + 1, place + 1))
                if hits := wanted.intersection(data[at : at + PIECE] for at in near):
                    found.setdefault(path, set()).update(hits)
    return found
