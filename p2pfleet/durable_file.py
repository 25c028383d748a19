"""Create files and folders crash-safely: write, sync, then rename."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfleet.core.errors import DiskTrouble, ExitCode, P2pfleetError, option
from p2pfleet.system.files import (
    foreign_owner,
    make_private_folder,
    opened,
    replace,
    sync_file,
    write_at,
)
from p2pfleet.system.files import sync_folder as sync_folder  # noqa: PLC0414

_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_REFUSED = {errno.EACCES, errno.EPERM}
MIN_FREE_BYTES = 100 * 2**20
FREE_SPACE = "free 200 MB there"
MOUNT_AGAIN = "mount it for writing"
NO_LOCKS = "Keep the data folder on a local disk or volume: a network share may have no file locks."
CHECK_DISK = "check it (see the system log)"


def make_folder(folder: Path) -> None:
    """Make ``folder``, durable and for its owner only (0700), and the folders above it.

    What exists already stays as it is.
    """
    if folder.is_dir():
        return
    if folder.parent != folder:
        make_folder(folder.parent)
    make_private_folder(folder)
    sync_folder(folder.parent)


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` at ``offset``; one call of the system may take only a part of it."""
    view = memoryview(data)
    while view:
        written = write_at(descriptor, view, offset)
        view = view[written:]
        offset += written


def write_new_file(path: Path, data: bytes) -> None:
    """Make ``path`` with ``data``, 0600 and synced; the name itself is the caller's to sync.

    Raises FileExistsError when it is there already.
    """
    with opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor:
        write_all(descriptor, data, 0)
        sync_file(descriptor)


def replace_file(path: Path, data: bytes) -> None:
    """Give ``path`` the content ``data``, durably: a reader sees the old or the new, never half."""
    fresh = path.with_name(f"{path.name}.{os.getpid()}.new")
    fresh.unlink(missing_ok=True)
    try:
        write_new_file(fresh, data)
        replace(fresh, path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield a hidden name for a new file, which is synced and renamed to ``path`` after the block.

    An error leaves ``path`` as it was. The new name is the caller's to sync.
    """
    part = path.with_name(f".{path.name[:48]}.{secrets.token_hex(8)}.part")
    try:
        yield part
        with opened(part, os.O_RDWR) as descriptor:
            sync_file(descriptor)
        replace(part, path)
    finally:
        part.unlink(missing_ok=True)


def remedy_for(error: OSError, path: Path, choice: str = "folder") -> str:
    """Return what to do if a disk or a container's volume refuses ``path``; else an empty text.

    ``choice`` names what the user can choose instead.
    """
    another = f"choose another {choice}"
    if error.errno in _FULL:
        return f"Free some space there, or {another}."
    if error.errno == errno.EROFS:
        return f"Mount it for writing (in a container: a volume without ':ro'), or {another}."
    if error.errno in (errno.ENOLCK, errno.ENOSYS):
        return NO_LOCKS
    if error.errno not in _REFUSED:
        return ""
    if owners := foreign_owner(path):
        place, theirs, ours = owners
        switch = f" or run as its owner (in a container: --user {theirs})"
        if theirs in (0, 65534):  # root, or an owner outside of the user namespace
            switch = ""
        return (
            f"{place} belongs to uid {theirs}, and p2pfleet runs as uid {ours}. If it is meant for "
            f"p2pfleet, give it to uid {ours} with chown{switch}. Otherwise {another}."
        )
    return f"Check that the folder belongs to you and that you may write to it, or {another}."


def explain_os_error(error: OSError, path: Path) -> P2pfleetError:
    """What ``error`` at ``path`` means to a person, and what to do."""
    remedy = remedy_for(error, path, option("data_dir"))
    if error.errno in _FULL:
        return DiskTrouble(
            f"the disk that holds {path} is full (or your quota is used up).",
            remedy,
            FREE_SPACE,
        )
    if error.errno == errno.EROFS:
        return DiskTrouble(
            f"the disk that holds {path} is mounted read-only.",
            remedy,
            MOUNT_AGAIN,
        )
    if error.errno == errno.EIO:
        return DiskTrouble(
            f"the disk that holds {path} failed to read or write.",
            "Check the disk (see the system log) before you continue, and back up the identity "
            "file.",
            CHECK_DISK,
            ExitCode.DAMAGED,
        )
    reason = error.strerror or str(error)
    return P2pfleetError(
        f"{path} cannot be used: {reason}.",
        remedy or f"Fix that, or choose another {option('data_dir')}.",
    )


@contextmanager
def os_errors_explained(path: Path) -> Iterator[None]:
    """Whatever the system refuses inside becomes a :class:`P2pfleetError` about ``path``."""
    try:
        yield
    except OSError as error:
        raise explain_os_error(error, path) from error
