"""The base class of the stores whose file most nodes never need."""

import threading
from pathlib import Path

from p2pfleet.adapters.store.database import Database, DatabaseKind


class LazyDatabase:
    """Opens or makes the database at its first use."""

    def __init__(self, path: Path, kind: DatabaseKind, read_only: bool = False) -> None:
        self._open = Database.for_reading if read_only else Database.open
        self._path, self._kind, self._lock = path, kind, threading.Lock()
        self._opened: Database | None = None

    @property
    def _database(self) -> Database:
        with self._lock:
            self._opened = self._opened or self._open(self._path, self._kind)
            return self._opened

    def close(self) -> None:
        """Close the file."""
        if self._opened is not None:
            self._opened.close()
