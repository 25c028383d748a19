"""Notice that an input file changes, and keep reading its earlier content."""

import io
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Any

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import write_all
from p2pfleet.system.files import HOLDS_OPEN, read_at
from p2pfleet.tables.inputs.reading import open_regular

QUICK_COPY_BYTES = 256 * 2**20
FREE_SHARE = 0.25
"""The share of the free disk that a copy may take."""
QUIET_S, ATTEMPTS = 0.2, 25
"""A file that was written more recently may be half saved. It is tried so many times."""
_BLOCK_BYTES = 2**20

FileState = tuple[int, int] | None
"""Size and modification time; ``None`` for a missing file. A mere backup can change the ctime."""


def file_state(file: str | os.PathLike[str] | int) -> FileState:
    """Return the state of a path or a descriptor."""
    try:
        status = os.stat(file)
    except OSError, ValueError:
        return None
    return status.st_size, status.st_mtime_ns


class InputChanged(P2pfleetError):
    """What was read of a file may mix two of its states."""

    @classmethod
    def of(cls, path: Path) -> InputChanged:
        """Return the error for ``path``."""
        return cls(
            f"{path} was modified while the input was being read.",
            "Start again once it is saved, or give a copy of it as the input.",
        )


@contextmanager
def unchanged(path: Path, state: FileState) -> Iterator[None]:
    """Raise :class:`InputChanged` if the file has another ``state`` after the block."""
    try:
        yield
    except P2pfleetError:  # a half-saved file looks damaged
        if file_state(path) in (state, None):
            raise
        raise InputChanged.of(path) from None
    if file_state(path) not in (state, None):
        raise InputChanged.of(path)


@dataclass(frozen=True)
class InputFile:
    """A file that messages call ``path``, and whose bytes ``open`` may take from a copy.

    Equal ones have the same content, as far as ``size`` and ``version`` can tell.
    """

    path: Path
    size: int
    version: tuple[int, ...]
    open: Callable[[], AbstractContextManager[IO[bytes]]] = field(compare=False)

    @classmethod
    def of(cls, path: Path) -> InputFile:
        """Return the file itself. Raises :class:`P2pfleetError` unless it can be read."""
        with open_regular(path) as stream:
            status = os.fstat(stream.fileno())
        version = status.st_ino, status.st_mtime_ns, status.st_ctime_ns
        return cls(path, status.st_size, version, partial(open_regular, path))

    @property
    def name(self) -> str:
        """The file's name."""
        return self.path.name

    def __str__(self) -> str:
        return str(self.path)


class Snapshot:
    """The content that a file has now. A read gives that, or raises :class:`InputChanged`.

    The file is copied into ``folder`` if there is room: a small one at once, and a large one in
    the background, if ``copy_large``. Without a complete copy, each read checks the original.

    Attributes:
        file: Opens that content, until :meth:`close`.
        state: The state of the original when it had that content.
    """

    def __init__(self, path: Path, folder: Path, copy_large: bool = True) -> None:
        self._path, self._folder = path, folder
        self._held, self._closing = ExitStack(), False
        self._copy: IO[bytes] | None = None
        self._thread: threading.Thread | None = None
        for _ in range(ATTEMPTS):
            with suppress(InputChanged), ExitStack() as held:
                self._original = held.enter_context(open_regular(path)) if HOLDS_OPEN else None
                self._take(copy_large)
                self._held = held.pop_all()
                return
        raise InputChanged.of(path)

    def close(self) -> None:
        """Delete the copy."""
        self._closing = True
        if self._thread is not None:
            self._thread.join()
        if self._copy is not None:
            self._copy.close()
        self._held.close()

    def _take(self, copy_large: bool) -> None:
        self.state, found = file_state(self._path), InputFile.of(self._path)
        self.file = InputFile(found.path, found.size, found.version, self._open)
        # Some file systems round times to 2 s.
        if self.state and abs(time.time() - self.state[1] / 1e9) < 2 + QUIET_S:
            time.sleep(QUIET_S)
        if file_state(self._path) != self.state:
            raise InputChanged.of(self._path)
        if found.size <= QUICK_COPY_BYTES:
            self._make_copy()
        elif copy_large:
            self._thread = threading.Thread(target=self._copy_meanwhile, daemon=True)
            self._thread.start()

    def _copy_meanwhile(self) -> None:
        with suppress(P2pfleetError):  # the next read reports it
            self._make_copy()

    def _make_copy(self) -> None:
        with suppress(OSError), ExitStack() as unfinished:
            if self.file.size > FREE_SHARE * shutil.disk_usage(self._folder).free:
                return
            copy, done = unfinished.enter_context(tempfile.TemporaryFile(dir=self._folder)), 0
            while data := self._read(_BLOCK_BYTES, done):
                if self._closing:
                    return
                write_all(copy.fileno(), data, done)
                done += len(data)
            self._copy = copy
            unfinished.pop_all()

    def _read(self, count: int, offset: int) -> bytes:
        if self._copy is not None:
            return read_at(self._copy.fileno(), count, offset)
        with nullcontext(self._original) if self._original else open_regular(self._path) as stream:
            data = read_at(stream.fileno(), count, offset)
            if file_state(stream.fileno()) != self.state:
                raise InputChanged.of(self._path)
        return data

    def _open(self) -> IO[bytes]:
        return io.BufferedReader(_Cursor(self._read, self.file.size), _BLOCK_BYTES // 16)


class _Cursor(io.RawIOBase):
    """One reader's position in a snapshot."""

    def __init__(self, read: Callable[[int, int], bytes], size: int) -> None:
        self._read, self._size, self._position = read, size, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0, /) -> int:
        position = offset + (0, self._position, self._size)[whence]
        if position < 0:
            raise OSError("an offset lies before the start of the file")
        self._position = position
        return position

    def readinto(self, buffer: Any, /) -> int:
        data = self._read(len(buffer), self._position)
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
