"""A small JSON file in the data folder, read at start-up and replaced as a whole."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import Advice, ExitCode, P2pfleetError
from p2pfleet.durable_file import os_errors_explained, replace_file

MAX_FILE_BYTES = 2**20


@contextmanager
def damage_explained(path: Path, advice: str | Advice) -> Iterator[None]:
    """Turn a failure to read or parse ``path`` in the block into a :class:`P2pfleetError`."""
    try:
        yield
    except Exception as error:
        raise P2pfleetError(
            f"{path} cannot be read: {str(error)[:200]}.", advice, ExitCode.DAMAGED
        ) from error


class JsonFile[Value]:
    """Has one user at a time. ``without`` is what holds while there is no file, ``advice`` what
    somebody loses who removes one that is damaged; ``kind`` is the value's type, if that is more
    than its class."""

    def __init__(self, path: Path, without: Value, advice: str, kind: Any = None) -> None:
        self._path = path
        self._without = without
        self._advice = advice
        self._kind = type(without) if kind is None else kind

    def load(self) -> Value:
        """What was saved last. Blocks; raises :class:`P2pfleetError` when the file is damaged."""
        with damage_explained(self._path, self._advice), suppress(FileNotFoundError):
            with self._path.open("rb") as file:
                data = file.read(MAX_FILE_BYTES)
            value: Value = msgspec.json.decode(data, type=self._kind)
            return value
        return self._without

    def save(self, value: Value) -> None:
        """Keep this, durably. Blocks; raises :class:`P2pfleetError`."""
        with os_errors_explained(self._path):
            replace_file(self._path, msgspec.json.format(msgspec.json.encode(value), indent=1))
