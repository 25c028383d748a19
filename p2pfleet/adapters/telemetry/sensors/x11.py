"""Ask a local X server for the time since the last input, through its screen saver extension.

Three requests need no Xlib, which would end the process when the server goes away and has no
timeout for one that hangs.
"""

import re
import socket
import struct
from contextlib import suppress
from io import BufferedRWPair
from pathlib import Path

SOCKETS = Path("/tmp/.X11-unix")  # noqa: S108
ASK_S = 2.0
_COOKIE = b"MIT-MAGIC-COOKIE-1"
_LOCAL_FAMILIES = (256, 65_535)
_QUERY_EXTENSION = 98


def idle_s(display: str, authority: Path) -> float | None:
    """Return the idle time; ``None`` if the server is remote, refuses, or is Xwayland.

    Xwayland sees only the input that goes to its own windows.
    """
    local = re.fullmatch(r"(?:unix)?:([0-9]{1,5})(?:\.[0-9]+)?", display)
    if local is None:
        return None
    for cookie in [*_cookies(authority, local[1].encode()), b""]:
        with suppress(OSError, struct.error), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ASK_S)
            connection.connect(str(SOCKETS / f"X{local[1]}"))
            with connection.makefile("rwb") as server:
                if (root := _root_window(server, cookie)) is not None:
                    return _idle_s(server, root)
    return None


def _cookies(authority: Path, number: bytes) -> list[bytes]:
    """Read a display's cookies. There may be several, for earlier names of this host."""
    found: list[bytes] = []
    with suppress(OSError, struct.error), authority.open("rb") as file:
        while len(found) < 4:
            (family,) = struct.unpack(">H", file.read(2))
            _, display, name, data = (
                file.read(*struct.unpack(">H", file.read(2))) for _ in range(4)
            )
            if family in _LOCAL_FAMILIES and display in (number, b"") and name == _COOKIE:
                found.append(data)
    return found


def _root_window(server: BufferedRWPair, cookie: bytes) -> int | None:
    """Set up the connection; ``None`` if the server refuses the cookie."""
    name = _COOKIE if cookie else b""
    greeting = struct.pack("<cxHHHHxx", b"l", 11, 0, len(name), len(cookie))
    accepted, words = struct.unpack(
        "<B5xH", _ask(server, greeting + _padded(name) + _padded(cookie), 8)
    )
    if accepted != 1:
        return None
    setup = server.read(4 * words)
    vendor_bytes, formats = struct.unpack_from("<H3xB", setup, 16)
    return int(struct.unpack_from("<I", setup, 32 + (vendor_bytes + 3) // 4 * 4 + 8 * formats)[0])


def _idle_s(server: BufferedRWPair, root: int) -> float | None:
    opcode = _extension(server, b"MIT-SCREEN-SAVER")
    if opcode is None or _extension(server, b"XWAYLAND") is not None:
        return None
    query_info = struct.pack("<BBHI", opcode, 1, 2, root)
    is_reply, idle_ms = struct.unpack("<B15xI12x", _ask(server, query_info))
    return idle_ms / 1000 if is_reply == 1 else None


def _extension(server: BufferedRWPair, name: bytes) -> int | None:
    padded = _padded(name)
    request = struct.pack("<BxHHxx", _QUERY_EXTENSION, 2 + len(padded) // 4, len(name)) + padded
    is_reply, present, opcode = struct.unpack("<B7xBB22x", _ask(server, request))
    return opcode if is_reply == 1 and present else None


def _ask(server: BufferedRWPair, request: bytes, reply_bytes: int = 32) -> bytes:
    server.write(request)
    server.flush()
    return server.read(reply_bytes)


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % 4)
