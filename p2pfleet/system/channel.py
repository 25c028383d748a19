"""A stream between processes of one user, found by a name in a folder.

It is a Unix socket with mode 0600. On Windows, and where the file system or a long path does not
allow one, it is a TCP port on loopback, and the name is an owner-only file with the port and two
random secrets. The client sends the first. The server answers with the second, so a program that
has taken over the port of a crashed server cannot pose as it.
"""

from __future__ import annotations

import errno
import hmac
import os
import secrets
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pfleet.system import files

if TYPE_CHECKING:
    import trio

UNIX_SOCKETS = sys.platform != "win32"
GREETING_S: Final = 10.0
_SUN_PATH_MAX: Final = 100
_SECRET_BYTES: Final = 32
_ADDRESS: Final = struct.Struct(f"!H{_SECRET_BYTES}s{_SECRET_BYTES}s")


class Listener(NamedTuple):
    """A listening socket. The secrets are empty if the system itself keeps other users out."""

    socket: socket.socket
    client_secret: bytes = b""
    server_secret: bytes = b""

    async def admits(self, stream: trio.abc.Stream) -> bool:
        """Whether a new connection is the owner's. Call this before reading anything else."""
        import trio

        if not self.client_secret:
            return True
        given = b""
        with trio.move_on_after(GREETING_S), suppress(trio.BrokenResourceError):
            while len(given) < _SECRET_BYTES:
                if not (data := await stream.receive_some(_SECRET_BYTES - len(given))):
                    return False
                given += data
            if hmac.compare_digest(given, self.client_secret):
                await stream.send_all(self.server_secret)
                return True
        return False


@contextmanager
def listen(place: Path) -> Iterator[Listener]:
    """Listen at ``place`` during the block. The caller must hold the folder's lock."""
    place.unlink(missing_ok=True)
    fits = sys.platform == "linux" or len(os.fsencode(place)) <= _SUN_PATH_MAX
    with ExitStack() as stack:
        stack.callback(place.unlink, missing_ok=True)
        if sys.platform != "win32" and UNIX_SOCKETS and fits:
            server = stack.enter_context(socket.socket(socket.AF_UNIX))
            before = os.umask(0o177)
            try:
                with short_path(place) as path:
                    server.bind(path)
            except OSError:  # shared folders and FAT have no sockets
                server.close()
                place.unlink(missing_ok=True)
            finally:
                os.umask(before)
            if server.fileno() >= 0:
                server.listen(16)
                yield Listener(server)
                return
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        keys = secrets.token_bytes(_SECRET_BYTES), secrets.token_bytes(_SECRET_BYTES)
        with files.opened(place, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor:
            os.write(descriptor, _ADDRESS.pack(server.getsockname()[1], *keys))
        yield Listener(server, *keys)


def connect(place: Path, timeout_s: float) -> socket.socket:
    """Return a connection to the server at ``place``.

    Raises:
        OSError: Among others, FileNotFoundError or ConnectionRefusedError if there is no server.
    """
    with ExitStack() as stack:
        if sys.platform != "win32" and not place.is_file():
            place.lstat()  # reports a missing socket, even if its path is too long
            client = stack.enter_context(socket.socket(socket.AF_UNIX))
            client.settimeout(timeout_s)
            with short_path(place) as path:
                client.connect(path)
        else:
            client = stack.enter_context(socket.socket())
            _greet(client, place, timeout_s)
        stack.pop_all()
        return client


def _greet(client: socket.socket, place: Path, timeout_s: float) -> None:
    absent = ConnectionRefusedError(errno.ECONNREFUSED, "the server has ended")
    with files.open_to_read(place) as file:
        address = file.read(_ADDRESS.size + 1)
    if len(address) != _ADDRESS.size:  # it is just being written
        raise absent
    port, ours, theirs = _ADDRESS.unpack(address)
    client.settimeout(min(timeout_s, 3 * GREETING_S))
    client.connect(("127.0.0.1", port))
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    answer = b""
    with suppress(ConnectionError):
        client.sendall(ours)
        while len(answer) < _SECRET_BYTES and (data := client.recv(_SECRET_BYTES - len(answer))):
            answer += data
    if not hmac.compare_digest(answer, theirs):
        raise absent
    client.settimeout(timeout_s)


@contextmanager
def short_path(place: Path) -> Iterator[str]:
    """Yield the path of a Unix socket; if it is too long, one through its folder's descriptor."""
    if len(os.fsencode(place)) <= _SUN_PATH_MAX:
        yield str(place)
        return
    with files.opened(place.parent, os.O_RDONLY) as folder:
        yield f"/proc/self/fd/{folder}/{place.name}"
