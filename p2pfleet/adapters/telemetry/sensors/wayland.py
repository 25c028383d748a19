"""Follow a Wayland compositor's idle notifications (``ext-idle-notify-v1``).

KDE's compositor tells idle time in no other way. The protocol has no query: a client that stays
connected is told when input has stopped and when it starts again.
"""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

ASK_S = 2.0
QUIET_MS = 1000
"""The compositor reports when there has been no input for this long."""
_DISPLAY, _REGISTRY, _SYNC, _SEAT, _NOTIFIER, _NOTIFICATION = range(1, 7)
_IDLED = 0


class WaylandIdle:
    """The idle time of the compositor at the socket ``path``, counted from the first look."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: socket.socket | None = None
        self._received = b""
        self._idled_at: float | None = None

    def __call__(self) -> float | None:
        """Return the seconds; ``None`` if the compositor is gone or lacks the protocol."""
        try:
            connection = self._connection or self._subscribe()
            with suppress(BlockingIOError):
                for sender, event, _ in self._events(connection):
                    if sender == _NOTIFICATION:
                        self._idled_at = time.monotonic() if event == _IDLED else None
        except OSError, KeyError, struct.error:
            self.close()
            return None
        return 0.0 if self._idled_at is None else time.monotonic() - self._idled_at

    def close(self) -> None:
        """Disconnect. The next look connects again."""
        if self._connection is not None:
            self._connection.close()
        self._connection, self._received, self._idled_at = None, b"", None

    __del__ = close

    def _subscribe(self) -> socket.socket:
        connection = self._connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(ASK_S)
        connection.connect(str(self._path))
        get_registry, sync = _request(_DISPLAY, 1, _REGISTRY), _request(_DISPLAY, 0, _SYNC)
        connection.sendall(get_registry + sync)
        offered: dict[bytes, bytes] = {}
        for sender, event, body in self._events(connection):
            if sender == _SYNC:
                break
            if (sender, event) == (_REGISTRY, 0):  # its number, its interface and its version
                offered.setdefault(body[8:-4].rstrip(b"\0"), body[:-4])
        connection.sendall(
            _request(_REGISTRY, 0, 1, _SEAT, before=offered[b"wl_seat"])
            + _request(_REGISTRY, 0, 1, _NOTIFIER, before=offered[b"ext_idle_notifier_v1"])
            + _request(_NOTIFIER, 1, _NOTIFICATION, QUIET_MS, _SEAT)
        )
        connection.setblocking(False)
        return connection

    def _events(self, connection: socket.socket) -> Iterator[tuple[int, int, bytes]]:
        """Yield each event's object, number and body, until the socket raises."""
        while True:
            while len(self._received) >= 8:
                sender, word = struct.unpack_from("=II", self._received)
                size = max(8, word >> 16)
                if len(self._received) < size:
                    break
                body, self._received = self._received[8:size], self._received[size:]
                yield sender, word & 0xFFFF, body
            more = connection.recv(65_536)
            if not more:
                raise ConnectionResetError
            self._received += more


def _request(target: int, opcode: int, *numbers: int, before: bytes = b"") -> bytes:
    body = before + struct.pack(f"={len(numbers)}I", *numbers)
    return struct.pack("=II", target, (8 + len(body)) << 16 | opcode) + body
