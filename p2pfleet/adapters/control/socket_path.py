"""The control socket's name and its limit on a line."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from p2pfleet.system.channel import short_path

SOCKET_NAME = "control.sock"
MAX_LINE_BYTES = 4 * 2**20


def socket_path(data_dir: Path, name: str = SOCKET_NAME) -> AbstractContextManager[str]:
    """Yield the path of a Unix socket in the folder, even if it exceeds the kernel's limit."""
    return short_path(data_dir / name)
