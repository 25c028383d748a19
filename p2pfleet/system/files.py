"""Open, read, sync, rename, lock and protect files in the same way on every system."""

import errno
import os
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

import platformdirs

from p2pfleet.system.console import quote
from p2pfleet.system.descriptors import memfd_create

if sys.platform == "win32":
    from p2pfleet.system import windows
else:
    import fcntl

POSITIONED = sys.platform != "win32"
"""Whether the system reads and writes at an offset. Otherwise ``_at`` moves the file position."""
REPLACE_S: Final = 5.0
_POSITION_LOCKS: Final = [threading.Lock() for _ in range(64)]

HOLDS_OPEN = sys.platform != "win32"
"""An open file survives its replacement, but on Windows it keeps some programs from saving."""


def open_file(path: Path, flags: int) -> int:
    """Return a binary descriptor, which does not keep others from renaming or deleting the file.

    A new file is for its owner only. Opening a named pipe for reading does not wait for a writer.
    """
    if sys.platform == "win32":
        return windows.open_file(path, flags)
    return os.open(
        path, flags if flags & (os.O_WRONLY | os.O_RDWR) else flags | os.O_NONBLOCK, 0o600
    )


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    """Yield a descriptor of :func:`open_file`, and close it."""
    descriptor = open_file(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def change_time_ns(descriptor: int) -> int:
    """Return when an open file or its attributes last changed. A copy does not preserve that."""
    if sys.platform == "win32":
        return windows.change_time_ns(descriptor)
    return os.fstat(descriptor).st_ctime_ns


def open_to_read(path: Path) -> BinaryIO:
    """Return a buffered reader of :func:`open_file`."""
    return open(path, "rb", opener=lambda *_: open_file(path, os.O_RDONLY))


@contextmanager
def _at(descriptor: int, offset: int) -> Iterator[None]:
    with _POSITION_LOCKS[descriptor % len(_POSITION_LOCKS)]:
        before = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, offset, os.SEEK_SET)
        try:
            yield
        finally:
            os.lseek(descriptor, before, os.SEEK_SET)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to ``size`` bytes at ``offset``, from any thread, and keep the file position."""
    if sys.platform != "win32" and POSITIONED:
        return os.pread(descriptor, size, offset)
    with _at(descriptor, offset):
        return os.read(descriptor, size)


def read_into(descriptor: int, view: memoryview, offset: int) -> int:
    """As :func:`read_at`, into ``view``; return the number of bytes."""
    if sys.platform == "linux" and POSITIONED:
        return os.preadv(descriptor, [view], offset)
    data = read_at(descriptor, len(view), offset)
    view[: len(data)] = data
    return len(data)


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Write some of ``data`` at ``offset``; return the number of bytes."""
    if sys.platform != "win32" and POSITIONED:
        return os.pwrite(descriptor, data, offset)
    with _at(descriptor, offset):
        return os.write(descriptor, data)


def sync_file(descriptor: int) -> None:
    """Make a file that is open for writing survive a power cut."""
    if sys.platform == "darwin":  # its fsync leaves the data in the drive's cache
        with suppress(OSError):  # not every file system has this
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    os.fsync(descriptor)


def sync_folder(folder: Path) -> None:
    """Make the names inside ``folder`` durable (a rename is not, until this returns)."""
    if sys.platform == "win32":
        # That takes the right to write to the folder, and some network drives refuse it.
        with suppress(OSError), opened(folder, os.O_RDWR) as descriptor:
            os.fsync(descriptor)
    else:
        with opened(folder, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
            try:
                sync_file(descriptor)
            except OSError as error:
                if error.errno != errno.EINVAL:  # the file system cannot sync a folder
                    raise


def sync_files(folder: Path, names: Iterable[str]) -> None:
    """Make these files in ``folder`` and their names durable, on Linux with a single call."""
    if sys.platform == "linux":
        import ctypes

        with opened(folder, os.O_RDONLY) as descriptor:
            if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    else:
        for name in names:
            with opened(folder / name, os.O_RDWR) as descriptor:
                os.fsync(descriptor)
        sync_folder(folder)
        sync_folder(folder.absolute().parent)


def replace(source: Path | str, target: Path | str) -> None:
    """Rename a closed file or a folder atomically, onto an existing file too.

    Windows refuses while a reader, such as a virus scanner, has either open, so it waits for that.
    """
    if sys.platform == "win32":
        deadline = time.monotonic() + REPLACE_S
        while time.monotonic() < deadline:
            with suppress(PermissionError):
                return os.replace(source, target)
            time.sleep(0.02)
    return os.replace(source, target)


def try_lock(descriptor: int) -> None:
    """Lock a file until the descriptor closes or its process ends. Its contents stay readable.

    Raises:
        BlockingIOError: Another descriptor holds the lock, in this process or another.
    """
    if sys.platform == "win32":
        windows.try_lock(descriptor)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def after_fork(action: Callable[[], None]) -> None:
    """Run ``action`` in each forked child, which would otherwise share this process's locks."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=action)


@contextmanager
def locked(folder: Path, wait: bool = True) -> Iterator[None]:
    """Lock ``folder`` during the block. Without ``wait``, this raises like :func:`try_lock`."""
    if sys.platform == "win32":
        with windows.locked(folder, wait):
            yield
    else:
        with opened(folder, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            yield


def try_writing(folder: Path) -> None:
    """Create a file in ``folder`` and delete it. Raises :class:`OSError`."""
    if sys.platform == "win32":  # where tempfile answers a refusal by trying other names for hours
        name = folder / f"tmp{os.urandom(8).hex()}"
        os.close(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_TEMPORARY))
    else:
        tempfile.TemporaryFile(dir=folder).close()


def make_private_folder(folder: Path) -> None:
    """Create a folder for its owner only. One that exists stays as it is."""
    if sys.platform == "win32":
        with suppress(FileExistsError):
            windows.make_private_folder(folder)
    folder.mkdir(mode=0o700, exist_ok=True)


def exposure(path: Path, bits: int = 0o077) -> str:
    """Return why other users can access ``path``; empty if they cannot.

    ``bits`` are the permissions that count. On Windows, any access does.
    """
    if sys.platform == "win32":
        others = windows.others_with_access(path)
        return f"it is open to {', '.join(others)}" if others else ""
    mode = stat.S_IMODE(path.stat().st_mode)
    return f"its permissions are {mode:04o}" if mode & bits else ""


def restrict_command(path: Path) -> str:
    """Return the command by which a user closes ``path`` to all others."""
    if sys.platform == "win32":
        rights = f'"*{windows.user_sid()}:{"(OI)(CI)" if path.is_dir() else ""}F"'
        removed = "".join(f' /remove:g "*{sid}"' for sid in windows.others_with_access(path))
        return f"icacls {quote(path)} /inheritance:r /grant:r {rights}{removed}"
    return f"chmod {700 if path.is_dir() else 600} {quote(path)}"


def link_or_copy(source: Path, target: Path) -> None:
    """Make a file readable under a new name. Windows lets few users create symbolic links."""
    try:
        target.symlink_to(source)
    except OSError:
        shutil.copyfile(source, target)


def ensure_home() -> None:
    """Give a user without ``HOME`` and a passwd entry the home ``/``, as container engines do."""
    if sys.platform != "win32" and os.path.expanduser("~") in ("~", "/"):
        os.environ["HOME"] = "/"


def data_folder() -> Path:
    """Return the system's place for this user's p2pfleet data."""
    return platformdirs.user_data_path("p2pfleet", appauthor=False)


def cache_folder() -> Path:
    """Return the folder for what p2pfleet can fetch or make again. It may be deleted."""
    if sys.platform == "win32":  # where the usual one lies inside the data folder
        return data_folder().with_name("p2pfleet-cache")
    return platformdirs.user_cache_path("p2pfleet", appauthor=False).absolute()


def user_id() -> str:
    """Return the system's identifier of this process's user."""
    if sys.platform == "win32":
        return windows.user_sid()
    return str(os.getuid())


def is_own(path: Path) -> bool:
    """Whether ``path`` belongs to this user; on Windows, to this user alone."""
    if sys.platform == "win32":
        return not windows.others_with_access(path)
    return path.lstat().st_uid == os.getuid()


def foreign_owner(path: Path) -> tuple[Path, int, int] | None:
    """Return the nearest visible part of ``path``, its owner and this user, if the two differ."""
    if sys.platform != "win32":
        for place in (path, *path.parents):
            with suppress(OSError):
                theirs, ours = place.stat().st_uid, os.geteuid()
                return None if theirs == ours else (place, theirs, ours)
    return None


def give_to_owner_of(path: Path, folder: Path) -> None:
    """Hand a file that root wrote to the owner of ``folder``. Windows has no root."""
    if sys.platform != "win32":
        owner = folder.stat()
        if os.geteuid() == 0 and owner.st_uid != 0:
            with suppress(PermissionError):  # a container's root may lack the capability
                os.chown(path, owner.st_uid, owner.st_gid)


@contextmanager
def secret_file(data: bytes) -> Iterator[str]:
    """Yield the name of a file with ``data`` that no other user can read; on Linux, in memory."""
    if sys.platform == "linux":
        with os.fdopen(memfd_create("secret"), "wb", buffering=0) as file:
            file.write(data)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:
            with opened(Path(folder, "secret"), os.O_WRONLY | os.O_CREAT) as descriptor:
                os.write(descriptor, data)
            yield os.path.join(folder, "secret")
