"""Choose TCP ports for servers that a test starts later."""

from __future__ import annotations

import secrets
import socket

PORTS = range(20_000, 32_768)
"""Below the ephemeral ports of Linux, macOS and Windows, which any outgoing connection may take."""


def free_port() -> int:
    """Return a free TCP port that no other call returns, in any process, until this one exits."""
    start = secrets.randbelow(len(PORTS))
    for port in (*PORTS[start:], *PORTS[:start]):
        with socket.socket(type=socket.SOCK_DGRAM) as lock:
            try:
                lock.bind(("127.0.0.1", port))
                for host in ("", "127.0.0.1"):  # on Windows, the two do not conflict
                    with socket.socket() as probe:
                        probe.bind((host, port))
            except OSError:
                continue
            lock.detach()  # the UDP port of the same number stays bound, as a lock
            return port
    raise OSError(f"No port in {PORTS} is free.")
