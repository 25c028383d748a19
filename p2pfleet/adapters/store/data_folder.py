"""Open the data folder: owner-only permissions, a layout version and an exclusive lock."""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfleet.core.errors import ExitCode, P2pfleetError, option
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.system.files import exposure, open_file, read_at, restrict_command, try_lock, write_at
from p2pfleet.system.processes import alive

_log = logging.getLogger(__name__)

LAYOUT_VERSION = 1
"""Goes up when an older p2pfleet could no longer make sense of the folder."""

_LABEL = "p2pfleet data folder "
_VERSION_FILE = "VERSION"
_MAX_VERSION_BYTES = 200


@contextmanager
def lock_data_dir(path: Path) -> Iterator[Path]:
    """Hold the data folder ``path`` (made 0700 if missing) for this node; yields the folder.

    The system lets go by itself when the process ends, however it ends. Raises
    :class:`P2pfleetError` when another node holds it, its layout is of another version, or it
    cannot be used.
    """
    with os_errors_explained(path):
        make_folder(path)
        if exposure(path, stat.S_IWGRP | stat.S_IWOTH):
            _log.warning("%s is writable by other users; run: %s", path, restrict_command(path))
        _check_version(path)
        descriptor = open_file(path / "lock", os.O_RDWR | os.O_CREAT)
    try:
        with os_errors_explained(path / "lock"):
            _lock(path, descriptor)
            os.ftruncate(descriptor, 0)
            write_at(descriptor, f"{os.getpid()}\n".encode("ascii"), 0)
            if not (path / _VERSION_FILE).exists():
                replace_file(path / _VERSION_FILE, f"{_LABEL}{LAYOUT_VERSION}\n".encode("ascii"))
        yield path
    finally:
        # The file stays: deleting it would let two nodes lock two files of one name.
        os.close(descriptor)


def check_data_dir(path: Path) -> None:
    """Raise what :func:`lock_data_dir` would for the layout and the lock, but change nothing."""
    with os_errors_explained(path):
        _check_version(path)
        with suppress(FileNotFoundError), (path / "lock").open("r+b") as file:
            _lock(path, file.fileno())


def _lock(folder: Path, descriptor: int) -> None:
    try:
        try_lock(descriptor)
    except BlockingIOError as error:
        raise _held(folder, read_at(descriptor, 32, 0)) from error


def _check_version(folder: Path) -> None:
    file = folder / _VERSION_FILE
    try:
        with file.open("rb") as opened:
            text = opened.read(_MAX_VERSION_BYTES).decode("ascii", "replace").strip()
    except FileNotFoundError:
        return
    number = text.removeprefix(_LABEL)
    if number == text or not number.isdecimal():
        raise P2pfleetError(
            f"{file} does not contain the data folder's layout version.",
            f"If it is a p2pfleet folder, write '{_LABEL}{LAYOUT_VERSION}' into that file; else"
            f" choose another {option('data_dir')}.",
            ExitCode.DAMAGED,
        )
    if int(number) > LAYOUT_VERSION:
        raise P2pfleetError(
            f"data folder was written by a newer p2pfleet ({folder} has layout {number}, this"
            f" p2pfleet knows up to {LAYOUT_VERSION}).",
            f"Please upgrade p2pfleet, or choose another {option('data_dir')}.",
            ExitCode.DAMAGED,
        )
    if int(number) < LAYOUT_VERSION:
        raise P2pfleetError(
            f"{folder} has layout {number}, which this p2pfleet can no longer read.",
            f"Choose another {option('data_dir')}, or an older p2pfleet.",
            ExitCode.DAMAGED,
        )


def _held(folder: Path, content: bytes) -> P2pfleetError:
    text = content.decode("ascii", "replace").strip()
    holder = int(text) if text.isdecimal() else 0
    if holder and not alive(holder):
        return P2pfleetError(
            f"a child process left behind by an earlier node (pid {holder}, ended) is using "
            f"{folder}.",
            "Find the process that has the file 'lock' there open (with fuser, lsof or Resource "
            "Monitor), stop it, and start again.",
        )
    return P2pfleetError(
        f"another node (pid {holder or 'unknown'}) is using {folder}.",
        f"Stop that node, or choose another {option('data_dir')} for this one. If it is just "
        "starting, try again in a moment.",
    )
