"""Save a stopped node's databases and settings, and put them back if an upgrade fails.

Blobs are left out: they never change, and a node compares them with its index when it starts.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfleet.installation.files import remove, replace

SAVED = "before-upgrade"
_FILES = (
    "VERSION", "*.sqlite", "*.json", "*.toml", "packs/*.sqlite", "submitted/*.json",
    "submitted/*.parts",
)  # fmt: skip
_RESERVE_BYTES = 16 * 2**20
_OF_OTHER_PROCESSES = ("dashboard.json",)


def _files(folder: Path) -> list[Path]:
    return sorted(
        file
        for project in (folder, *folder.glob("projects/*"))
        for pattern in _FILES
        for file in project.glob(pattern)
        if file.is_file() and not file.is_symlink() and file.name not in _OF_OTHER_PROCESSES
    )


def saved_bytes(folder: Path) -> int:
    """Return about how much :func:`save` would copy. The node may be running."""
    total = 0
    for file in _files(folder):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


def reserve(folder: Path) -> None:
    """Create ``SAVED``, and hold in it the room with which the node can start on a full disk."""
    discard(folder)
    with _as_owner_in(folder) as here:
        (here / SAVED).mkdir(0o700)
        (here / SAVED / "reserve").write_bytes(os.urandom(_RESERVE_BYTES))  # zeros may take no room


def save(folder: Path) -> None:
    """Copy the files into the subfolder that :func:`reserve` made. Raises OSError."""
    with _as_owner_in(folder) as here:
        for file in _files(here):
            copy = here / SAVED / file.relative_to(here)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy_with_log(file, copy)


def copy_with_log(file: Path, copy: Path) -> None:
    """Copy a file, and its write-ahead log if it is a database that was not closed."""
    for suffix in ("", "-wal"):
        if os.path.exists(f"{file}{suffix}"):
            shutil.copy2(f"{file}{suffix}", f"{copy}{suffix}")


def restore(folder: Path) -> None:
    """Move the saved files back. This needs no free space, and can be repeated if interrupted."""
    with _as_owner_in(folder) as here:
        for copy in _files(here / SAVED):
            file = here / copy.relative_to(here / SAVED)
            file.parent.mkdir(parents=True, exist_ok=True)
            for suffix in ("-wal", "-shm"):
                Path(f"{file}{suffix}").unlink(missing_ok=True)
            replace(copy, file)
        for log in sorted((here / SAVED).rglob("*-wal")):
            replace(log, here / log.relative_to(here / SAVED))


def discard(folder: Path) -> None:
    """Delete the copy, which may hold what the node has to delete later."""
    remove(folder / SAVED)


@contextmanager
def _as_owner_in(folder: Path) -> Iterator[Path]:
    """Make root act as the node's user, who must own the copies and may have placed links."""
    if sys.platform == "win32" or os.geteuid() != 0:
        yield folder
    else:
        before = os.open(".", os.O_RDONLY)
        os.chdir(folder)  # a service's user cannot enter the parent, /var/lib/private
        owner, group, groups = os.stat("."), os.getegid(), os.getgroups()
        with ExitStack() as stack:
            stack.callback(os.close, before)
            stack.callback(os.fchdir, before)
            if owner.st_uid != 0:
                os.setgroups([])
                stack.callback(os.setgroups, groups)
                os.setegid(owner.st_gid)
                stack.callback(os.setegid, group)
                os.seteuid(owner.st_uid)
                stack.callback(os.seteuid, 0)
            yield Path()
