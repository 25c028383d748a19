"""Check a stored model for tabs without holding it in memory, and retry a passing failure."""

import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from typing import BinaryIO, Final

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import cid_sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.ports.tabs import TabWork
from p2pfleet.system.files import open_to_read

log = logging.getLogger(__name__)

RETRY_S, RETRY_MAX_S = 2.0, 600.0
PIECE_BYTES: Final = 2**20


class ModelGone(OSError):
    """The stored model is missing or was damaged, so the job has to be opened again."""


class PackedModel:
    """A job's model in the node's packs. Implements ``StoredModel``."""

    def __init__(self, packs: Packs, manifest: Manifest, options: RunOptions = PLAIN) -> None:
        self._weights, self.weights_bytes = options.weights, options.weights_bytes
        self._packs, self._cid, self.size = packs, manifest.model, manifest.model_bytes

    def open(self) -> BinaryIO:
        """See the port. Raises :class:`ModelGone`."""
        place, digest = self._packs.locate(self._cid), hashlib.sha256()
        if place is None:
            raise ModelGone("the stored model is gone")
        with ExitStack() as stack:
            file = stack.enter_context(open_to_read(place[0]))
            file.seek(place[1])
            for start in range(0, self.size, PIECE_BYTES):
                digest.update(file.read(min(PIECE_BYTES, self.size - start)))
            if digest.digest() == cid_sha256(self._cid):
                file.seek(place[1])
                stack.pop_all()
                return file
        with suppress(KeyError, P2pfleetError):
            self._packs.read(self._cid)  # deletes a damaged blob
        raise ModelGone("the stored model was damaged")

    def read(self, offset: int, length: int) -> bytes:
        """See the port. Raises :class:`ModelGone`."""
        (piece,) = self._packs.ranges([(self._cid, offset, length)])
        if piece is None:
            raise ModelGone("the stored model is gone")
        return piece

    def read_weights(self, index: int) -> bytes:
        """See the port. Raises :class:`ModelGone`."""
        try:
            return self._packs.read(self._weights[index].cid)
        except KeyError, P2pfleetError:
            raise ModelGone("the stored weights are gone or were damaged") from None


def retry_waits() -> Iterator[float]:
    """Yield the seconds to wait after each of a row of failures, without end."""
    wait_s = RETRY_S
    while True:
        yield wait_s
        wait_s = min(2 * wait_s, RETRY_MAX_S)


async def admitted(
    check: Callable[[], Awaitable[TabWork]], failed: Callable[[], Awaitable[None]]
) -> TabWork:
    """Repeat ``check`` until it gives a verdict, and call ``failed`` before each wait.

    Raises:
        Unsuited: The verdict is against the job.
        ModelGone: No further attempt can succeed before the job is opened again.
    """
    waits = retry_waits()
    while True:
        try:
            return await check()
        except ModelGone:
            raise
        except (ExecutionFault, OSError, P2pfleetError) as error:
            wait_s = next(waits)
            log.warning("a model's check for tabs failed; next attempt in %d s: %s", wait_s, error)
        await failed()
        await trio.sleep(wait_s)
