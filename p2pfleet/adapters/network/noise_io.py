"""Read and write Noise messages in batches.

py-libp2p writes each message separately and reads it in four steps: length and body, each under a
lock that costs a scheduler pass.
"""

from typing import Any

from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.security.noise.io import MAX_PLAINTEXT_LENGTH

_READ_BYTES = 256 * 1024
_SMALL_BYTES = 1024
_PREFIX_BYTES = 2


class NoiseIO:
    """Takes over the I/O of ``secured``, a connection after its handshake; others may only close it
    from now on. Supports one reader and one writer."""

    def __init__(self, secured: Any) -> None:
        messages = secured.conn
        self._decrypt = messages.decrypt
        self._encrypt = messages.encrypt
        raw = messages.read_writer.read_write_closer
        self._read, self._write = raw.read, raw.write
        if type(raw) is RawConnection and type(raw.stream) is TrioTCPStream:
            self._read, self._write = raw.stream.stream.receive_some, raw.stream.stream.send_all
        self._arrived = bytearray()
        self._first: bytes = secured._drain(None)  # came with the last message of the negotiation

    async def read(self) -> tuple[bytes | None, int]:
        """Return the plaintext of one socket read (``None`` at the end), and its number of small
        messages. Raises what the socket and the cipher raise."""
        if self._first:
            first, self._first = self._first, b""
            return first, 1
        data = await self._read(_READ_BYTES)
        if not data:
            return None, 0
        self._arrived += data
        plain = bytearray()
        at = small = 0
        while len(self._arrived) - at >= _PREFIX_BYTES:
            start = at + _PREFIX_BYTES
            end = start + int.from_bytes(self._arrived[at:start], "big")
            if len(self._arrived) < end:
                break
            text = self._decrypt(bytes(self._arrived[start:end]))
            small += len(text) < _SMALL_BYTES
            plain += text
            at = end
        del self._arrived[:at]
        return bytes(plain), small if at else 1

    async def write(self, data: bytearray) -> None:
        """Encrypt and send ``data``, in as few messages as possible."""
        encrypted = bytearray()
        for at in range(0, len(data), MAX_PLAINTEXT_LENGTH):
            message = self._encrypt(bytes(data[at : at + MAX_PLAINTEXT_LENGTH]))
            encrypted += len(message).to_bytes(_PREFIX_BYTES, "big")
            encrypted += message
        await self._write(bytes(encrypted))
