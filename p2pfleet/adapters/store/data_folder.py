"""Open the data folder: owner-only permissions, a layout version and an exclusive lock."""

import logging
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfleet.adapters.store import lease
from p2pfleet.core.errors import ExitCode, P2pfleetError, option
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file, replacing
from p2pfleet.system.files import exposure, opened, restrict_command, sync_file, try_lock, write_at
from p2pfleet.system.lock_holder import holder_of, machine_name
from p2pfleet.system.processes import alive
from p2pfleet.system.shared_folders import NO_LOCK_SUPPORT, is_shared, lock_scope

_log = logging.getLogger(__name__)

LAYOUT_VERSION = 1
"""Goes up when an older p2pfleet could no longer make sense of the folder."""

_LABEL = "p2pfleet data folder "
_VERSION_FILE = "VERSION"
_MAX_VERSION_BYTES = 200
_reserved: set[Path] = set()
_early: dict[Path, ExitStack] = {}


class FolderInUse(P2pfleetError):
    """Another process holds the data folder. ``by_neighbour``: it may be a local command."""

    by_neighbour = False


class _Leased(FolderInUse):
    """Only a lease says so, whose holder may have died."""


@contextmanager
def lock_data_dir(path: Path) -> Iterator[Path]:
    """Hold the data folder ``path`` (made 0700 if missing) for this node; yields the folder.

    The system releases the lock when the process ends, however it ends. On a network file system
    the folder also has a lease, and after a crash on another machine this waits until that expires.

    Raises:
        P2pfleetError: Another node holds it, its layout is of another version, or it is unusable.
    """
    with ExitStack() as stack:
        try:
            if path in _early:
                stack.enter_context(_early.pop(path).pop_all())
            elif path not in _reserved:
                stack.enter_context(_holding(path))
        except _Leased:
            expired = dict(watch_leases([path], _log.warning)).get(path, "")
            stack.enter_context(_holding(path, expired))
        yield path


@contextmanager
def lock_early(path: Path) -> Iterator[None]:
    """Lock ``path`` for a node that is about to start, so that other commands know of it.

    The block's first :func:`lock_data_dir` takes the lock over. Raises as that function does.
    """
    with ExitStack() as stack:
        stack.enter_context(lock_data_dir(path))
        _early[path] = stack
        stack.callback(_early.pop, path, None)
        yield


@contextmanager
def reserve_data_dir(path: Path, expired: str = "") -> Iterator[None]:
    """Hold ``path`` with a lease, without waiting. The block may use :func:`lock_data_dir` on it.

    ``expired`` is a result of :func:`watch_leases`. Raises as :func:`lock_data_dir` does.
    """
    with _holding(path, expired, leased=True):
        _reserved.add(path)
        try:
            yield
        finally:
            _reserved.remove(path)


def watch_leases(
    folders: Iterable[Path], note: Callable[[str], None]
) -> Iterator[tuple[Path, str]]:
    """Yield each folder whose lease is released or expires, with its token. Renewed ones drop out.

    ``note`` shows why this takes long.
    """
    tokens = {one: lease.token_of(one) for one in folders}
    yield from ((one, "") for one, token in tokens.items() if token == lease.FREE)
    silent = {
        one: token
        for one, token in tokens.items()
        if token.startswith("held") and lease.scope_of(token) != (lock_scope(one) or None)
    }
    step_s = lease.RENEW_S / 3
    # Looks are counted instead of time, since no holder can renew while the server is down.
    for look in range(round(lease.EXPIRY_S / step_s)):
        if not silent:
            return
        if look == 9:
            note(
                f"The last node in {min(silent)} did not stop in good order. Waiting up to "
                f"{lease.EXPIRY_S:.0f} s to be sure that it has ended."
            )
        time.sleep(step_s)
        for folder, before in list(silent.items()):
            if (token := lease.token_of(folder)) != before:
                del silent[folder]
                if token == lease.FREE:
                    yield folder, ""
    yield from silent.items()


@contextmanager
def _holding(path: Path, expired: str = "", leased: bool = False) -> Iterator[None]:
    with ExitStack() as stack:
        with os_errors_explained(path):
            make_folder(path)
            if exposure(path, stat.S_IWGRP | stat.S_IWOTH):
                _log.warning("%s is writable by other users; run: %s", path, restrict_command(path))
            _check_version(path)
            # The file stays: deleting it would let two nodes lock two files of one name.
            descriptor = stack.enter_context(opened(path / "lock", os.O_RDWR | os.O_CREAT))
        with os_errors_explained(path / "lock"):
            has_lock, token = _lock(path, descriptor), lease.token_of(path)
            if leased or token or not has_lock or is_shared(path):
                scope = lock_scope(path) if has_lock else ""
                ended = token in ("", lease.FREE) or lease.scope_of(token) == (scope or None)
                own = lease.Lease(path, scope)
                if not ((ended or token == expired) and own.take(token)):
                    raise _held(path, _Leased)
                stack.callback(own.release)
                if not ended:
                    _fence(path)
            pid = f"{os.getpid()}\n".encode()
            # In this order it needs no new block, which a full disk would refuse.
            os.ftruncate(descriptor, write_at(descriptor, pid + f"{machine_name()}\n".encode(), 0))
            if not (path / _VERSION_FILE).exists():
                replace_file(path / _VERSION_FILE, f"{_LABEL}{LAYOUT_VERSION}\n".encode("ascii"))
            if lease.token_of(path):
                sync_file(descriptor)  # other machines see it only then
        try:
            yield
        finally:
            lease.confirm_lease(path)
            with suppress(OSError):
                os.ftruncate(descriptor, len(pid))


def _fence(folder: Path) -> None:
    """Replace the databases by copies, which a suspended holder does not have open."""
    for pattern in ("*.sqlite", "*.sqlite-wal"):
        for file in [*folder.glob(pattern), *folder.glob(f"packs/{pattern}")]:
            with replacing(file) as copy:
                shutil.copy(file, copy)


def check_data_dir(path: Path) -> None:
    """Raise what :func:`lock_data_dir` would for the layout and the lock, but change nothing."""
    with os_errors_explained(path):
        _check_version(path)
        with suppress(FileNotFoundError), (path / "lock").open("r+b") as file:
            _lock(path, file.fileno())
        if (token := lease.token_of(path)).startswith("held"):
            time.sleep(2 * lease.RENEW_S)
            if lease.token_of(path) not in (token, lease.FREE):
                raise _held(path, _Leased)


def _lock(folder: Path, descriptor: int) -> bool:
    """Take the file lock; return ``False`` if the file system has no locks."""
    try:
        try_lock(descriptor)
    except BlockingIOError as error:
        raise _held(folder) from error
    except OSError as error:
        if error.errno not in NO_LOCK_SUPPORT:
            raise
        return False
    return True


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


def _held(folder: Path, kind: type[FolderInUse] = FolderInUse) -> FolderInUse:
    holder = holder_of(folder)
    if holder.elsewhere:
        return kind(
            f"a node on another machine ({holder.machine}, pid {holder.pid}) is using {folder}.",
            "Run the command there. To compute on several machines that share this folder, join "
            f"with --profile worker, or give each its own {option('data_dir')}.",
        )
    if kind is FolderInUse and holder.pid and not alive(holder.pid):
        error = kind(
            f"a child process left behind by an earlier node (pid {holder.pid}, ended), or a node "
            f"in another container, is using {folder}.",
            "Find the process that has the file 'lock' there open (with fuser, lsof or Resource "
            "Monitor), stop it, and start again.",
        )
        error.by_neighbour = not holder.machine  # a new holder has not written its name yet
        return error
    error = kind(
        f"another node (pid {holder.pid or 'unknown'}) is using {folder}.",
        f"Stop that node, or choose another {option('data_dir')} for this one. If it is just "
        "starting, try again in a moment.",
    )
    error.by_neighbour = True
    return error
