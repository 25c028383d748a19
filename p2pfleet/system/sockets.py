"""The options of TCP sockets that differ between systems."""

from __future__ import annotations

import socket
import sys
from typing import Any


def allow_restart(sock: Any) -> None:
    """Let a listener bind a port whose connections are still closing, but not one that is in use.

    Windows does so by itself; there ``SO_REUSEADDR`` would take the port from another listener.
    """
    if sys.platform != "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def share_port(sock: Any) -> None:
    """Let further connections be dialled from this socket's port."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sys.platform == "darwin":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)


def tcp_info(sock: Any, size: int) -> bytes | None:
    """Return the start of Linux's ``struct tcp_info``; ``None`` elsewhere. Raises OSError."""
    if sys.platform == "linux":
        return bytes(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size))
    else:
        return None
