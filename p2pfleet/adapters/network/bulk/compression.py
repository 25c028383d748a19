"""Send and receive a transfer in compressed blocks (``protocol/compression.md``).

Everything here computes, so call it in a thread.
"""

from collections.abc import Callable, Iterator

from p2pfleet.adapters.network.streams import PREFIX_BYTES, frame
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import Block
from p2pfleet.core.wire.names import BLOCK_BYTES
from p2pfleet.encoding.compression import compress, decompress

_BLOCK_HEAD_BYTES = 32


def blocks(data: bytes) -> Iterator[bytes]:
    """Yield the messages that carry ``data``, each with its length in front."""
    for at in range(0, len(data), BLOCK_BYTES):
        yield frame(codec.encode(compress(data[at : at + BLOCK_BYTES])))


def wire_bytes(data: bytes) -> int:
    """Return the size of ``data`` in a compressed transfer, without TCP's headers."""
    return sum(map(len, blocks(data)))


class BlockReader:
    """Unpacks the blocks of ``length`` bytes, and gives ``sink`` portions of ``portion`` bytes.

    Attributes:
        left: The bytes that have not arrived yet.
        received: The bytes that the blocks took on the wire.
    """

    def __init__(self, length: int, portion: int, sink: Callable[[memoryview], None]) -> None:
        self.left, self.received = length, 0
        self._portion, self._sink = portion, sink
        self._gathered = bytearray()

    @property
    def limit(self) -> int:
        """The most bytes that the next message may have."""
        return min(self.left, BLOCK_BYTES) + _BLOCK_HEAD_BYTES

    def add(self, message: bytes) -> None:
        """Unpack the next block. Raises :class:`Malformed`, and what ``sink`` raises."""
        data = decompress(codec.decode(message, Block, self.limit), min(self.left, BLOCK_BYTES))
        self.left -= len(data)
        self.received += PREFIX_BYTES + len(message)
        self._gathered += data
        while len(self._gathered) >= self._portion:
            self.flush()
        if not self.left:
            self.flush()

    def flush(self) -> None:
        """Pass on the next portion even if it is short, as after a transfer that broke off."""
        portion, rest = self._gathered[: self._portion], self._gathered[self._portion :]
        self._gathered = bytearray()  # a sink that raises gets nothing more
        if portion:
            self._sink(memoryview(portion))
        self._gathered = rest
