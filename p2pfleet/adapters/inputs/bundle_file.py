"""One file of encoded inputs, through which a client passes many units to its node.

It holds a signature, and then each bundle after eight bytes of its length. The format is
internal, and the file exists only while a job is being published. A node in the client's own
process reads bundles that are in memory anyway from there, and the file only names them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from p2pfleet.adapters.inputs.reading import open_regular
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import os_errors_explained

SUFFIX: Final = ".p2pfleet-bundles"

_SIGNATURE: Final = b"p2pfleet bundles 1\n"
_LENGTH_BYTES: Final = 8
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


def write_bundles(path: Path, bundles: Iterable[bytes]) -> None:
    """Write ``bundles`` to ``path``, whose name must end in ``SUFFIX``.

    Raises:
        P2pfleetError: The file cannot be written. Errors of ``bundles`` pass through.
    """
    theirs: OSError | None = None

    def each() -> Iterator[bytes]:
        nonlocal theirs
        try:
            yield from bundles
        except OSError as error:  # of the user's generator, not of our disk
            theirs = error

    with os_errors_explained(path), path.open("wb", _BUFFER_BYTES) as file:
        file.write(_SIGNATURE)
        for bundle in each():
            file.write(len(bundle).to_bytes(_LENGTH_BYTES, "big"))
            file.write(bundle)
    if theirs is not None:
        raise theirs


def read_bundles(path: Path) -> Iterator[bytes]:
    """Yield the bundles of a file; the sandbox checks their content.

    Raises:
        P2pfleetError: The file cannot be read, or is not a whole file of bundles.
    """
    if (bundles := _lent.get(os.path.realpath(path))) is not None:
        yield from bundles
        return
    damaged = P2pfleetError(f"{path} is damaged.", "Publish the job again.")
    with open_regular(path) as file, os_errors_explained(path):
        left = os.fstat(file.fileno()).st_size - len(_SIGNATURE)
        if file.read(len(_SIGNATURE)) != _SIGNATURE:
            raise damaged
        while left:
            length = int.from_bytes(file.read(_LENGTH_BYTES), "big")
            left -= _LENGTH_BYTES + length
            if left < 0:
                raise damaged
            yield file.read(length)
