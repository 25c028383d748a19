"""One file of encoded inputs, through which a client passes many units to its node.

It holds a signature and then the units: two bytes for the length of the name, six for that of the
bundle, the name in UTF-8 and the bundle. A unit without a name is named by its number. The format
is internal, and the file exists only while a job is being published. A node in the client's own
process reads bundles that are in memory anyway from there, and the file only names them.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import explain_os_error, os_errors_explained
from p2pfleet.tables.inputs.reading import open_regular

SUFFIX: Final = ".p2pfleet-bundles"

_SIGNATURE: Final = b"p2pfleet bundles 1\n"
_LENGTH_BYTES: Final = 8
_BUNDLE_BITS: Final = 48
_BUFFER_BYTES: Final = 2**18
_lent: dict[str, Sequence[bytes]] = {}


@contextmanager
def lent(path: Path, bundles: Sequence[bytes]) -> Iterator[None]:
    """Let this process read ``bundles`` in place of the content of ``path``, within the block."""
    key = os.path.realpath(path)
    _lent[key] = bundles
    try:
        yield
    finally:
        del _lent[key]


def is_lent(path: Path) -> bool:
    """Whether the bundles of ``path`` are in this process's memory."""
    return path.suffix == SUFFIX and os.path.realpath(path) in _lent


class BundleWriter:
    """Writes units to ``path``, which must end in ``SUFFIX``. Raises :class:`P2pfleetError`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with os_errors_explained(path):
            self._file = path.open("wb", _BUFFER_BYTES)
            self._file.write(_SIGNATURE)

    def add(self, bundle: bytes, name: str = "") -> None:
        """Append a unit."""
        label = name.encode()
        lengths = len(label) << _BUNDLE_BITS | len(bundle)
        try:
            self._file.write(lengths.to_bytes(_LENGTH_BYTES, "big") + label)
            self._file.write(bundle)
        except OSError as error:
            raise explain_os_error(error, self._path) from error

    def close(self) -> None:
        """Flush and close the file."""
        with os_errors_explained(self._path):
            self._file.close()


def write_bundles(path: Path, bundles: Iterable[bytes]) -> None:
    """Write units without names. Errors of ``bundles`` pass through unchanged."""
    with closing(BundleWriter(path)) as writer:
        for bundle in bundles:
            writer.add(bundle)


def read_bundles(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and bundle of each unit in a file; the sandbox checks their content.

    Raises:
        P2pfleetError: The file cannot be read, or is not a whole file of bundles.
    """
    if (bundles := _lent.get(os.path.realpath(path))) is not None:
        yield from ((f"{number:06d}", bundle) for number, bundle in enumerate(bundles))
        return
    damaged = P2pfleetError(f"{path} is damaged.", "Publish the job again.")
    with open_regular(path) as file, os_errors_explained(path):
        left = os.fstat(file.fileno()).st_size - len(_SIGNATURE)
        if file.read(len(_SIGNATURE)) != _SIGNATURE:
            raise damaged
        number = 0
        while left:
            lengths = int.from_bytes(file.read(_LENGTH_BYTES), "big")
            name_length, length = divmod(lengths, 1 << _BUNDLE_BITS)
            left -= _LENGTH_BYTES + name_length + length
            if left < 0:
                raise damaged
            name = file.read(name_length).decode(errors="replace")
            yield name or f"{number:06d}", file.read(length)
            number += 1
