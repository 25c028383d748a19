"""Logging setup: log destinations, levels and escaping of control characters."""

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import TextIO

from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.node.crashes import Log, crash_log
from p2pfleet.node.data_dir import make_folder

FILE_BYTES = 8 * 2**20
"""The size at which a log file replaces its predecessor, ``<name>.1``."""
_FORMAT = "%(asctime)s %(levelname)-7s %(name)s: %(message)s"
_REDIRECTED = ("p2pfleet", "libp2p", "multiaddr", "zeroconf")


def clean(text: str, keep: str = "") -> str:
    """Escape the characters of ``text`` that could move a cursor or change a terminal's title."""
    return "".join(
        char if char.isprintable() or char in keep else f"\\x{ord(char):02x}" for char in text
    )


class _CleanFormatter(logging.Formatter):
    """Escapes control characters, because log lines quote untrusted peers."""

    def format(self, record: logging.LogRecord) -> str:
        return clean(super().format(record), keep="\n")


class _Lossy(logging.Handler):
    """Drops the lines that cannot be written, as on a full disk, without a traceback for each."""

    def handleError(self, record: logging.LogRecord) -> None:
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)

    def close(self) -> None:
        with suppress(OSError):
            super().close()


class _StandardError(_Lossy, logging.StreamHandler[TextIO]):
    pass


class LogFile(_Lossy, RotatingFileHandler):
    """A log of at most ``FILE_BYTES``, beside its predecessor."""

    def __init__(self, path: Path) -> None:
        RotatingFileHandler.__init__(
            self, path, "a", FILE_BYTES, backupCount=1, encoding="utf-8", errors="backslashreplace"
        )

    def doRollover(self) -> None:
        with crash_log.paused():
            try:
                super().doRollover()
            finally:
                self.stream = self.stream or self._open()  # Windows may refuse the renaming

    def close(self) -> None:
        crash_log.remove(self)
        super().close()


def log_to_stderr(level: str) -> None:
    """Log to standard error at a configuration's ``level``, for a node in the foreground."""
    _log_to(_StandardError(), level)


def log_to_file(path: Path, level: str) -> None:
    """Log to a file, for a node inside a command that needs the terminal."""
    _log_to(_file_handler(path), level)


def log_bug(error: BaseException) -> str | None:
    """Log an internal error's traceback, and say where it is; ``None`` if no log is set up."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, _Lossy):
            logging.getLogger(__name__).critical("internal error", exc_info=error)
            return f"in {handler.baseFilename}" if isinstance(handler, LogFile) else "above"
    return None


class _Redirection:
    """Redirects our loggers while embedded nodes run, and restores them after the last."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes = 0
        self._before: list[tuple[logging.Logger, int, bool]] = []

    def enter(self, handler: logging.Handler, level: str) -> None:
        with self._lock:
            loggers = [logging.getLogger(name) for name in _REDIRECTED]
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


_redirection = _Redirection()


@contextmanager
def logged_aside(path: Path, level: str) -> Iterator[None]:
    """Send the logs of an embedded node and its libraries to ``path`` during the block.

    The host program's own logging and terminal are not affected.
    """
    handler = _file_handler(path)
    handler.setFormatter(_CleanFormatter(_FORMAT))
    _redirection.enter(handler, level)
    crash_log.add(handler)
    try:
        yield
    finally:
        _redirection.leave(handler)
        handler.close()


def _file_handler(path: Path) -> LogFile:
    make_folder(path.parent)
    try:
        return LogFile(path)
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be written: {error.strerror or error}.",
            f"Check the permissions of the folder, or choose another {option('data_dir')}.",
        ) from error


def _log_to(handler: Log, level: str) -> None:
    handler.setFormatter(_CleanFormatter(_FORMAT))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
        crash_log.remove(old)
    root.addHandler(handler)
    crash_log.add(handler)
    # Show only the warnings of libraries, except when debugging.
    root.setLevel(logging.INFO if level == "debug" else logging.WARNING)
    _set_levels(level)


def _set_levels(level: str) -> None:
    logging.getLogger("p2pfleet").setLevel(level.upper())
    # libp2p logs its peers' faults as errors; our own checks report those that matter.
    logging.getLogger("libp2p").setLevel(logging.INFO if level == "debug" else logging.CRITICAL)
