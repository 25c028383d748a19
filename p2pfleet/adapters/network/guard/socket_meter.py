"""Count the bytes of TCP connections as the network interface sees them.

Linux reports a connection's segments and retransmissions (``TCP_INFO``). Elsewhere the headers are
estimated from the payload. Sent bytes are counted before they are written.
"""

import socket
import struct
from typing import Any, Final

import trio

from p2pfleet.adapters.network.patches import replace
from p2pfleet.ports.traffic import TrafficLimit
from p2pfleet.system.sockets import tcp_info

HEADER_BYTES: Final = {socket.AF_INET: 66, socket.AF_INET6: 86}
"""Ethernet, IP and TCP with timestamps."""
ATTEMPT_BYTES: Final = 500
"""A connection that is refused or never answered."""
OFFLINE: Final = "the daily traffic limit is reached"
_CLOSING_SEGMENTS: Final = 5
_SEGMENT_BYTES: Final = 1400
# struct tcp_info: bytes_received, segs_out, segs_in, notsent_bytes, bytes_retrans (Linux 4.19).
_TCP_INFO: Final = struct.Struct("=128xQIII60xQ")


class SocketMeter:
    """Counts one connection. Both methods raise ConnectionAbortedError while offline."""

    def __init__(self, sock: Any, traffic: TrafficLimit) -> None:
        self._socket = sock
        self._traffic = traffic
        # A local channel stands for the TCP connection that the page's process holds.
        self._header = HEADER_BYTES.get(sock.family, HEADER_BYTES[socket.AF_INET])
        self._sent = self._received = self._calls = self._counted = 0
        self.update()

    def sending(self, length: int) -> None:
        """Count bytes that are about to be written."""
        self._stop_if_offline()
        self._traffic.sending(length)
        self._sent += length
        self._calls += 1
        self.update(length)
        self._stop_if_offline()

    def received(self, length: int) -> None:
        """Count bytes that were read, and those that wait in the kernel."""
        self._received += length
        self._calls += 1
        self.update()
        self._stop_if_offline()

    def update(self, unwritten: int = 0) -> None:
        """Count what has moved since the last call. Call it once more before closing."""
        total = self._total(unwritten) + _CLOSING_SEGMENTS * self._header
        if total > self._counted:
            more, self._counted = total - self._counted, total
            self._traffic.count(more)

    def _total(self, unwritten: int) -> int:
        try:
            if (info := tcp_info(self._socket, _TCP_INFO.size)) is not None:
                received, out, into, waiting, again = _TCP_INFO.unpack(info)
                segments = out + into + (waiting + unwritten) // _SEGMENT_BYTES
                return int(self._sent + again + received + segments * self._header)
        except OSError, struct.error:
            if self._socket.fileno() < 0:
                return 0
        payload = self._sent + self._received
        return payload + 2 * (self._calls + payload // _SEGMENT_BYTES) * self._header

    def _stop_if_offline(self) -> None:
        if self._traffic.offline:
            raise ConnectionAbortedError(OFFLINE)


def meter_stream(stream: Any, traffic: TrafficLimit) -> None:
    """Count a ``trio.SocketStream`` from now on, and break it when the node goes offline."""
    meter = SocketMeter(stream.socket, traffic)
    send_all, receive_some, aclose = stream.send_all, stream.receive_some, stream.aclose

    async def send(data: bytes) -> None:
        try:
            meter.sending(len(data))
        except ConnectionAbortedError as error:
            raise trio.BrokenResourceError(OFFLINE) from error
        await send_all(data)

    async def receive(max_bytes: int | None = None) -> bytes:
        data: bytes = await receive_some(max_bytes)
        try:
            meter.received(len(data))
        except ConnectionAbortedError as error:
            raise trio.BrokenResourceError(OFFLINE) from error
        return data

    async def close() -> None:
        meter.update()
        await aclose()

    replace(stream, "send_all", send)
    replace(stream, "receive_some", receive)
    replace(stream, "aclose", close)
