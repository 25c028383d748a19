"""The options of TCP sockets that differ between systems, and the causes of their errors."""

import socket
import sys
from typing import Any


def causes(error: BaseException) -> list[BaseException]:
    """Return ``error`` and every exception behind it, since clients wrap those of their sockets."""
    found = [error]
    for one in found:
        group = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        for cause in (*group, one.__cause__ or one.__context__):
            if cause is not None and cause not in found:  # they can form a cycle
                found.append(cause)
    return found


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
