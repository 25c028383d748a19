"""Logging setup: log destinations, levels and escaping of control characters."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import make_folder

_FORMAT = "%(asctime)s %(levelname)-7s %(name)s: %(message)s"
_LOUD = ("p2pfleet", "libp2p", "multiaddr", "zeroconf")


def clean(text: str, keep: str = "") -> str:
    """``text`` with everything that could move a cursor or change a title made visible."""
    return "".join(
        char if char.isprintable() or char in keep else f"\\x{ord(char):02x}" for char in text
    )


class _CleanFormatter(logging.Formatter):
    """Log lines quote strangers; they must not steer the terminal that shows them."""

    def format(self, record: logging.LogRecord) -> str:
        return clean(super().format(record), keep="\n")


def log_to_stderr(level: str) -> None:
    """For a node in the foreground. ``level`` is one of the configuration's."""
    _log_to(logging.StreamHandler(), level)


def log_to_file(path: Path, level: str) -> None:
    """For a node inside another command: the terminal belongs to that command."""
    _log_to(_file_handler(path), level)


class _Aside:
    """The loggers of nodes inside somebody's program: as they were before the first one came."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes = 0
        self._before: list[tuple[logging.Logger, int, bool]] = []

    def enter(self, handler: logging.Handler, level: str) -> None:
        with self._lock:
            loggers = [logging.getLogger(name) for name in _LOUD]
            if not self._nodes:
                self._before = [(log, log.level, log.propagate) for log in loggers]
            self._nodes += 1
            for log in loggers:
                log.addHandler(handler)
                log.propagate = False
            _set_levels(level)

    def leave(self, handler: logging.Handler) -> None:
        with self._lock:
            self._nodes -= 1
            for log, level, propagate in self._before:
                log.removeHandler(handler)
                if not self._nodes:
                    log.setLevel(level)
                    log.propagate = propagate


_aside = _Aside()


@contextmanager
def logged_aside(path: Path, level: str) -> Iterator[None]:
    """For a node inside somebody's program: while the block runs, what it and its libraries log
    goes to ``path``. The program's own logging, and its terminal, stay as they are."""
    handler = _file_handler(path)
    _aside.enter(handler, level)
    try:
        yield
    finally:
        _aside.leave(handler)
        handler.close()


def _file_handler(path: Path) -> logging.Handler:
    make_folder(path.parent)
    try:
        handler = logging.FileHandler(path, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be written: {error.strerror or error}.",
            "Check the permissions of the folder, or choose another --data-dir.",
        ) from error
    handler.setFormatter(_CleanFormatter(_FORMAT))
    return handler


def _log_to(handler: logging.Handler, level: str) -> None:
    handler.setFormatter(_CleanFormatter(_FORMAT))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    # Our libraries' everyday is not the owner's business; their trouble is.
    root.setLevel(logging.INFO if level == "debug" else logging.WARNING)
    _set_levels(level)


def _set_levels(level: str) -> None:
    logging.getLogger("p2pfleet").setLevel(level.upper())
    # libp2p reports what its peers do wrong as its own errors; our own checks have the last word.
    logging.getLogger("libp2p").setLevel(logging.INFO if level == "debug" else logging.CRITICAL)
