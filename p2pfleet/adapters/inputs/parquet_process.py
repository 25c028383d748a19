"""Read a Parquet file in a subprocess.

A corrupt file can crash pyarrow or exhaust memory, which must not take down a node with other jobs.
The parent sends lines ``[input, rows]``; the child replies with one line and the rows' bytes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from io import BufferedReader
from math import prod
from typing import IO, BinaryIO, cast

import msgspec
import numpy as np

from p2pfleet.adapters.inputs.bundles import Array
from p2pfleet.adapters.inputs.parquet_file import open_parquet
from p2pfleet.adapters.inputs.reading import Refused, StoredArray, explained
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.ports.sandbox import ModelSignature

MEMORY_BYTES = 4 * 2**30
_PIECE_BYTES = 16 * 2**20


class _Problem(msgspec.Struct, frozen=True):
    """``whole``: the text is a sentence, and not a clause that follows the file's name."""

    text: str
    advice: str
    whole: bool = False


class _Answer(msgspec.Struct, frozen=True):
    """To the opening: the dtype and shape of every array by name."""

    problem: _Problem | None = None
    arrays: dict[str, tuple[str, tuple[int, ...]]] = {}


def open_apart(
    stream: BinaryIO, signature: ModelSignature, opened: ExitStack
) -> dict[str, StoredArray]:
    """The same as :func:`open_parquet`, whatever the file does to its reader, which ends with
    ``opened``."""
    child = _Child(stream, signature)
    opened.callback(child.close)
    return {
        name: StoredArray(dtype, shape, child.reading(name, dtype, shape[1:]))
        for name, (dtype, shape) in child.answer().arrays.items()
    }


class _Child:
    def __init__(self, stream: BinaryIO, signature: ModelSignature) -> None:
        file = stream.fileno()
        wanted = msgspec.json.encode(signature)
        program = "from p2pfleet.adapters.inputs.parquet_process import serve; serve()"
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", program, str(file), str(MEMORY_BYTES), wanted],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pass_fds=[file],
        )
        self._to = cast("IO[bytes]", self._process.stdin)
        self._from = cast("BufferedReader", self._process.stdout)

    def answer(self) -> _Answer:
        line = self._from.readline()
        if not line.endswith(b"\n"):
            raise self._gone()
        found = msgspec.json.decode(line, type=_Answer)
        if found.problem is None:
            return found
        text, advice = found.problem.text, found.problem.advice
        raise P2pfleetError(text, advice) if found.problem.whole else Refused(text, advice)

    def reading(self, name: str, dtype: str, row: tuple[int, ...]) -> Callable[[int], Array]:
        """What reads the next rows of an array."""
        step = max(1, _PIECE_BYTES // max(1, prod(row) * ITEM_BYTES[dtype]))

        def read(count: int) -> Array:
            found = np.empty((count, *row), dtype)
            for start in range(0, count, step):
                part = found[start : start + step]
                data = part.reshape(-1).view(np.uint8).data
                try:
                    self._to.write(msgspec.json.encode((name, len(part))) + b"\n")
                    self._to.flush()
                except BrokenPipeError as error:
                    raise self._gone() from error
                self.answer()
                if self._from.readinto(data) != len(data):
                    raise self._gone()
            return found

        return read

    def _gone(self) -> Refused:
        return Refused(
            "is damaged, or a row needs too much memory: the reader process ended",
            "Write it again, or use a .npz file.",
        )

    def close(self) -> None:
        """End it."""
        self._process.kill()
        self._process.wait()
        self._from.close()
        with suppress(BrokenPipeError):
            self._to.close()


# ---- in the child ----------------------------------------------------------------------------


def serve() -> None:
    """Read what the parent asks for, until it closes the pipe."""
    import resource

    descriptor, memory_bytes, wanted = sys.argv[1:]
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError, OSError):  # not every system has this limit
        resource.setrlimit(resource.RLIMIT_AS, (int(memory_bytes), int(memory_bytes)))
    signature = msgspec.json.decode(wanted, type=ModelSignature)
    out = sys.stdout.buffer
    arrays: dict[str, StoredArray] = {}
    try:
        with os.fdopen(int(descriptor), "rb") as file, explained():
            arrays = open_parquet(file, signature)
            told = {name: (array.dtype, array.shape) for name, array in arrays.items()}
            _tell(out, _Answer(arrays=told))
            for line in sys.stdin.buffer:
                name, count = msgspec.json.decode(line, type=tuple[str, int])
                rows = arrays[name].read(count)
                _tell(out, _Answer(), rows.tobytes())
    except Refused as refused:
        _tell(out, _Answer(_Problem(refused.clause, refused.advice)))
    except P2pfleetError as error:
        _tell(out, _Answer(_Problem(error.message, error.advice, whole=True)))


def _tell(out: IO[bytes], answer: _Answer, data: bytes = b"") -> None:
    out.write(msgspec.json.encode(answer) + b"\n")
    out.write(data)
    out.flush()
