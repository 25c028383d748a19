"""A SQLite database with ordered migrations and readable errors.

One connection writes and one reads, each with its own lock, so threads can share them and long
reads do not block the writer. Commits are durable (write-ahead log, ``synchronous=FULL``).

SQLite's log has an index in a memory-mapped file, which does not work over a network file system.
There the index is kept in this process's memory, and other processes read a copy of the database.
The same holds for a database that was opened while its disk had no room for that file.
"""

import logging
import os
import re
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

from p2pfleet.adapters.store.lease import confirm_lease
from p2pfleet.core.errors import DiskTrouble, ExitCode, P2pfleetError, option
from p2pfleet.durable_file import (
    CHECK_DISK,
    FREE_SPACE,
    MOUNT_AGAIN,
    NO_LOCKS,
    make_folder,
    os_errors_explained,
    sync_folder,
)
from p2pfleet.system.files import open_file, opened, replace, sync_file, try_lock
from p2pfleet.system.shared_folders import NO_LOCK_SUPPORT, is_shared

_log = logging.getLogger(__name__)

Migration = Callable[[sqlite3.Connection], None]
"""Brings the tables from one version to the next; runs inside a transaction, never commits."""

_BUSY_TIMEOUT_SECONDS = 5.0
_LOG_KEPT_BYTES = 16 * 2**20
# A cache that fills soon: what a node takes in memory shows in its first minutes.
_CACHE_KIB = 512
_COMPACT_BYTES = 2**20
_REWRITTEN_BYTES = 16 * 2**20
_HEAD_BYTES = 512
_ROWS_AT_ONCE = 64
_LOG_HEADER_BYTES = 32
_COPY_ATTEMPTS = 10
_ONE_PROCESS, _ONE_CONNECTION = "unix-excl", "unix-none"
_MAGIC = b"SQLite format 3\x00"
_APPLICATION_ID = slice(68, 72)
_DAMAGED = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_FORMAT}
_REFUSED = {sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM}
_UNLOCKABLE = {sqlite3.SQLITE_IOERR_LOCK, sqlite3.SQLITE_IOERR_RDLOCK, sqlite3.SQLITE_IOERR_SHMLOCK}
_BUSY = {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}


@dataclass(frozen=True, slots=True)
class DatabaseKind:
    """What a database file is for.

    ``migrations[n]`` brings version n to n + 1; the file's version is SQLite's ``user_version``.
    ``application_id`` tells our file from others. ``name`` completes "... is damaged";
    ``if_damaged`` says what a person does then and what is lost.
    """

    name: str
    application_id: int
    migrations: tuple[Migration, ...]
    if_damaged: str


class Database:
    """An open database of one kind. Usable from any thread."""

    def __init__(
        self,
        path: Path,
        kind: DatabaseKind,
        writer: sqlite3.Connection,
        reader: sqlite3.Connection,
    ) -> None:
        self._path = path
        self._kind = kind
        self._writer = writer
        self._reader = reader
        self._write_lock = threading.RLock()
        self._read_lock = self._write_lock if reader is writer else threading.RLock()

    @classmethod
    def open(cls, path: Path, kind: DatabaseKind) -> Database:
        """Open ``path``, make it if it is missing, check it, and bring it to the newest version.

        Reads the whole file once (``quick_check``). Raises :class:`P2pfleetError` when it is
        damaged, of another program, written by a newer p2pfleet, or cannot be used at all.
        """
        with os_errors_explained(path):
            make_folder(path.parent)
            vfs = _vfs_for(path.parent)
            if path.exists():
                _check_head(path, kind)
            else:
                _create(path, kind, vfs)
        writer, vfs = _connect_first(path, kind, vfs)
        try:
            _check(writer, path, kind)
            _migrate(writer, path, kind)
            if vfs == _ONE_CONNECTION:
                return cls(path, kind, writer, writer)
            reader = _connect(path, kind, vfs)
        except BaseException:
            writer.close()
            raise
        with _explained(path, kind):
            reader.execute("PRAGMA query_only = 1")
        return cls(path, kind, writer, reader)

    @classmethod
    def for_reading(cls, path: Path, kind: DatabaseKind) -> Database:
        """Open another node's database in this thread, without checking or changing it."""
        with _explained(path, kind):
            connection = read_only(path)
        return cls(path, kind, connection, connection)

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """One transaction: durable when the block has ended, undone when it raises.

        Raises :class:`P2pfleetError` (disk full, read-only, damaged, closed), and AssertionError
        when a constraint is broken, which is our own mistake.
        """
        with self._write_lock, _explained(self._path, self._kind), _transaction(self._writer):
            yield self._writer
        confirm_lease(self._path)  # before anything is announced as durable

    def rows(self, query: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """All rows of a query, as tuples, of what is committed. Raises as ``transaction``."""
        with self._read_lock, _explained(self._path, self._kind):
            return self._reader.execute(query, parameters).fetchall()

    def copy_to(self, path: Path) -> None:
        """Write what is committed into a new file. Raises as ``transaction``."""
        with _explained(self._path, self._kind), closing(sqlite3.connect(path)) as copy:
            self._reader.backup(copy)

    def compact(self) -> None:
        """Rewrite the file if over half of it is free. A failure leaves it as it was."""
        with self._write_lock:
            try:
                free_bytes, used_bytes = self._sizes()
                if free_bytes > used_bytes and free_bytes >= _COMPACT_BYTES:
                    self._writer.execute("VACUUM")
                    self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            except sqlite3.Error as error:
                _log.info("%s keeps its size: %s", self._path, error)

    def erase_deleted(self) -> bool:
        """Remove the last traces of deleted rows from the files. Return whether that worked.

        The write-ahead log still holds them. So may the unused parts of pages, which only a rewrite
        clears; that is skipped for a large file. It fails at once while somebody reads.
        """
        with self._write_lock, _explained(self._path, self._kind):
            free_bytes, used_bytes = self._sizes()
            if free_bytes and used_bytes <= _REWRITTEN_BYTES:
                self._writer.execute("VACUUM")
            self._writer.execute("PRAGMA busy_timeout = 0")
            try:
                return not self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]
            finally:
                self._writer.execute(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT_SECONDS * 1000:.0f}")

    def _sizes(self) -> tuple[int, int]:
        """Return the bytes in free pages, and in all others."""
        free, pages, size = (
            self._writer.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("freelist_count", "page_count", "page_size")
        )
        return free * size, (pages - free) * size

    def damaged(self, reason: str) -> P2pfleetError:
        """The error to raise when what was read makes no sense."""
        return _damaged(self._path, self._kind, reason)

    def close(self) -> None:
        """Close both connections, after what is running now; idempotent."""
        confirm_lease(self._path)  # closing deletes the log by its name
        with self._read_lock, suppress(sqlite3.Error):
            self._reader.close()
        with self._write_lock, suppress(sqlite3.Error):
            self._writer.close()


def statements(*sql: str) -> Migration:
    """Return the migration that executes these statements in order."""

    def migrate(connection: sqlite3.Connection) -> None:
        for statement in sql:
            connection.execute(statement)

    return migrate


def check_database(path: Path, kind: DatabaseKind) -> None:
    """Raise what :meth:`Database.open` would, but neither create nor migrate the file."""
    with os_errors_explained(path):
        if not path.exists():
            _check_no_log(path)
            return
        _check_head(path, kind)
        path.open("r+b").close()
    with _explained(path, kind), closing(read_only(path)) as connection:
        _check(connection, path, kind)


def read_only(path: Path) -> sqlite3.Connection:
    """Connect to a database that a node may be using, without changing or migrating it."""
    if not os.path.exists(log_path(path)):
        # Unless it is immutable, even a reader leaves a log and its index beside the file.
        return sqlite3.connect(f"{_uri(path)}?mode=ro&immutable=1", uri=True)
    if is_shared(path) or not os.path.exists(f"{path}-shm"):
        return _Snapshot(path)
    return sqlite3.connect(f"{_uri(path)}?mode=ro", uri=True)


class _Snapshot(sqlite3.Connection):
    """A connection to a temporary copy of a database and its log."""

    def __init__(self, path: Path) -> None:
        try:
            self._folder = tempfile.TemporaryDirectory()
            copy = Path(self._folder.name, path.name)
            if not any(_copied(path, copy) for _ in range(_COPY_ATTEMPTS)):
                raise sqlite3.OperationalError("it changes too fast to be read")
        except OSError as error:
            raise sqlite3.OperationalError(f"it cannot be copied for reading: {error}") from error
        super().__init__(f"{_uri(copy)}?vfs={_ONE_CONNECTION}", uri=True)
        self.executescript("PRAGMA locking_mode = EXCLUSIVE; PRAGMA query_only = 1")

    def close(self) -> None:
        super().close()
        self._folder.cleanup()


def _copied(path: Path, copy: Path) -> bool:
    """Copy a database that may be in use, and return whether the copy is consistent.

    Each page that changes meanwhile is also in the log, until that restarts with a new header.
    """

    def generation() -> bytes | int:
        with suppress(FileNotFoundError), log_path(path).open("rb") as log:
            if header := log.read(_LOG_HEADER_BYTES):
                return header
        return path.stat().st_mtime_ns

    before = generation()
    shutil.copyfile(path, copy)
    log_path(copy).unlink(missing_ok=True)
    with suppress(FileNotFoundError):
        shutil.copyfile(log_path(path), log_path(copy))
    return generation() == before


def _uri(path: Path) -> str:
    # SQLite takes no host in a URI, so a network share's name becomes part of the path.
    return re.sub(r"^file://(?=[^/])", "file:////", path.absolute().as_uri())


def insert_rows(
    connection: sqlite3.Connection, statement: str, rows: Sequence[Sequence[Any]]
) -> None:
    """Carry out an INSERT, in which ``{}`` stands for its values, for all ``rows`` in their order.

    Many rows a statement: ``executemany`` gives up the interpreter's lock at each, and beside a
    busy event loop getting it back costs more than the row.
    """
    if not rows:
        return
    one = f"({', '.join('?' * len(rows[0]))})"
    start, count = 0, _ROWS_AT_ONCE
    while start < len(rows):
        while count > len(rows) - start:
            count //= 4  # few sizes, so that their statements stay prepared
        values = list(chain.from_iterable(rows[start : start + count]))
        connection.execute(statement.format(", ".join([one] * count)), values)
        start += count


def log_path(path: Path) -> Path:
    """The write-ahead log that belongs to the database ``path``."""
    return path.with_name(path.name + "-wal")


def _vfs_for(folder: Path) -> str:
    """Choose how SQLite locks the databases in ``folder``; empty for its default."""
    if not is_shared(folder):
        return ""
    with tempfile.TemporaryFile(dir=folder) as probe:
        try:
            try_lock(probe.fileno())
        except OSError as error:
            if error.errno not in NO_LOCK_SUPPORT:
                raise
            return _ONE_CONNECTION  # the data folder's lease keeps other processes out
    return _ONE_PROCESS


def _connect_first(path: Path, kind: DatabaseKind, vfs: str) -> tuple[sqlite3.Connection, str]:
    """Return a connection and its ``vfs``, which is another one if the log's index has no room."""
    try:
        return _connect(path, kind, vfs), vfs
    except DiskTrouble as error:
        if getattr(error.__cause__, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE:
            with suppress(P2pfleetError, OSError):
                connection = _connect(path, kind, _ONE_PROCESS)
                Path(f"{path}-shm").unlink(missing_ok=True)
                return connection, _ONE_PROCESS
        raise


def _connect(path: Path, kind: DatabaseKind, vfs: str) -> sqlite3.Connection:
    with _explained(path, kind):
        connection = sqlite3.connect(
            f"{_uri(path)}?vfs={vfs}" if vfs else path,
            uri=bool(vfs),
            timeout=_BUSY_TIMEOUT_SECONDS,
            isolation_level=None,
            check_same_thread=False,
        )
        try:
            if vfs == _ONE_CONNECTION:
                connection.execute("PRAGMA locking_mode = EXCLUSIVE")
            connection.execute("PRAGMA trusted_schema = 0")
            connection.execute("PRAGMA cell_size_check = 1")
            connection.execute("PRAGMA secure_delete = 1")  # a failure's reason can quote an input
            connection.execute("PRAGMA foreign_keys = 1")
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute("PRAGMA fullfsync = 1")
            connection.execute(f"PRAGMA journal_size_limit = {_LOG_KEPT_BYTES}")
            connection.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        except BaseException:
            connection.close()
            raise
        return connection


def _create(path: Path, kind: DatabaseKind, vfs: str) -> None:
    """Make a complete database beside ``path`` and then name it ``path``.

    So an empty or half-made file under that name is always damage, never a young database that
    may silently be filled anew.
    """
    _check_no_log(path)
    log_path(path).unlink(missing_ok=True)
    fresh = path.with_name(path.name + ".new")
    for suffix in ("", "-wal", "-shm", "-journal"):
        fresh.with_name(fresh.name + suffix).unlink(missing_ok=True)
    os.close(open_file(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    with closing(_connect(fresh, kind, vfs)) as connection:
        with _explained(fresh, kind):
            connection.execute(f"PRAGMA application_id = {kind.application_id}")
        _migrate(connection, fresh, kind)
    with opened(fresh, os.O_RDWR) as descriptor:
        sync_file(descriptor)
    replace(fresh, path)
    sync_folder(path.parent)


def _check_no_log(path: Path) -> None:
    log = log_path(path)
    if log.exists() and log.stat().st_size > 0:
        # SQLite would replay the log of another file into the new one.
        raise P2pfleetError(
            f"{path} is missing, but its write-ahead log {log.name} is there.",
            f"Restore {path.name}, or move {log.name} away too to start afresh.",
            ExitCode.DAMAGED,
        )


def _check_head(path: Path, kind: DatabaseKind) -> None:
    # Before SQLite opens it: that would change another program's file, and fill an empty one.
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    if len(head) < _HEAD_BYTES or not head.startswith(_MAGIC):
        raise _damaged(path, kind, "it has no SQLite header" if head else "it is empty")
    if int.from_bytes(head[_APPLICATION_ID], "big") != kind.application_id:
        raise _damaged(path, kind, "it belongs to another program")


def _check(connection: sqlite3.Connection, path: Path, kind: DatabaseKind) -> None:
    with _explained(path, kind):
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        if version > len(kind.migrations):
            raise P2pfleetError(
                f"data folder was written by a newer p2pfleet ({path.name} has version {version},"
                f" this p2pfleet knows up to {len(kind.migrations)}).",
                f"Please upgrade p2pfleet, or choose another {option('data_dir')}.",
                ExitCode.DAMAGED,
            )
        findings = connection.execute("PRAGMA quick_check(1)").fetchall()
    if findings != [("ok",)]:
        raise _damaged(path, kind, str(findings[0][0])[:200] if findings else "no answer")


def _migrate(connection: sqlite3.Connection, path: Path, kind: DatabaseKind) -> None:
    with _explained(path, kind):
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        for number, migration in enumerate(kind.migrations[version:], start=version + 1):
            with _transaction(connection):
                migration(connection)
                connection.execute(f"PRAGMA user_version = {number}")
            if version:
                _log.info("%s: brought to version %d", path, number)


@contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        # SQLite has rolled back by itself after some errors; then there is nothing to do.
        if connection.in_transaction:
            with suppress(sqlite3.Error):
                connection.execute("ROLLBACK")
        raise


@contextmanager
def _explained(path: Path, kind: DatabaseKind) -> Iterator[None]:
    try:
        yield
    except sqlite3.IntegrityError as error:
        raise AssertionError(f"{kind.name}: {error}") from error
    except sqlite3.Error as error:
        raise _explain(error, path, kind) from error


def _explain(error: sqlite3.Error, path: Path, kind: DatabaseKind) -> P2pfleetError:
    # The low byte is the error; the rest says where it came up.
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    reason = str(error).rstrip(".")
    # Text that is none: Python's own error, without a code of SQLite's.
    if code in _DAMAGED or reason.startswith("Could not decode"):
        return _damaged(path, kind, reason)
    if code == sqlite3.SQLITE_FULL:
        return DiskTrouble(
            f"the disk that holds {path} is full, so nothing more can be saved.",
            f"Free some space there, or choose another {option('data_dir')}.",
            FREE_SPACE,
        )
    if code in _REFUSED:
        return DiskTrouble(
            f"{path} cannot be written: {reason}.",
            "Check that the file and its folder belong to you and that the disk is not mounted"
            f" read-only, or choose another {option('data_dir')}.",
            MOUNT_AGAIN,
        )
    if code in _BUSY:
        return P2pfleetError(
            f"another program has locked {path}.",
            f"Stop that program (perhaps a backup) and try again. {NO_LOCKS}",
        )
    if getattr(error, "sqlite_errorcode", 0) in _UNLOCKABLE:
        return P2pfleetError(f"{path} cannot be locked.", NO_LOCKS)
    if code == sqlite3.SQLITE_IOERR:
        return DiskTrouble(
            f"the disk that holds {path} failed to read or write ({reason}).",
            "Check that it is not full or failing (see the system log), and start again.",
            CHECK_DISK,
            ExitCode.DAMAGED,
        )
    return P2pfleetError(f"{kind.name} ({path}) could not be used: {reason}.", "Start again.")


def _damaged(path: Path, kind: DatabaseKind, reason: str) -> P2pfleetError:
    return P2pfleetError(
        f"{kind.name} ({path}) is damaged: {reason}.", kind.if_damaged, ExitCode.DAMAGED
    )
