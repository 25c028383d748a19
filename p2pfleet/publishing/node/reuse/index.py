"""The file ``row-keys.sqlite``: which item of which own job computes each key."""

import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pfleet.adapters.store.database import DatabaseKind
from p2pfleet.adapters.store.lazy_database import LazyDatabase
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.publishing.records.usage import KEY_ENTRY

FILE: Final = "row-keys.sqlite"
INDEPENDENT, UNTESTED, DEPENDENT = range(3)
"""What a job's trial has shown about the rows of a unit. It cannot test units of one row."""

_KEYS_A_QUERY, _KEYS_A_SORT = 900, 65_536


def _create_tables(connection: sqlite3.Connection) -> None:
    for statement in (
        "CREATE TABLE jobs (number INTEGER PRIMARY KEY AUTOINCREMENT, id BLOB UNIQUE, "
        "model TEXT, dependence INTEGER)",
        "CREATE INDEX jobs_by_model ON jobs (model, dependence)",
        "CREATE TABLE keys (key BLOB, job INTEGER, item INTEGER, at INTEGER, "
        "PRIMARY KEY (key, job)) WITHOUT ROWID",
    ):
        connection.execute(statement)


_KIND: Final = DatabaseKind(
    name="the index of reusable rows",
    application_id=0x70326603,
    migrations=(_create_tables,),
    if_damaged=(
        "Delete it together with its -wal and -shm files. The stored jobs keep their results, "
        "but later tasks do not reuse them."
    ),
)


class Entry(NamedTuple):
    """The row at ``offset`` of a job's ``item`` has a key, or else what ``usage`` describes."""

    job: JobId
    item: int
    offset: int
    dependence: int

    def needs_unit(self, whole_units: bool) -> bool:
        """Whether it is one row whose result may depend on the other rows of its item."""
        untested = whole_units and self.dependence == UNTESTED
        return self.offset >= 0 and (untested or self.dependence == DEPENDENT)


def dependence_of(layout: RowLayout, generates: bool) -> int:
    """Judge a job by the layout from its trial. Rows that could not be run alone are dependent."""
    if generates or layout.step:
        return INDEPENDENT
    return UNTESTED if max(layout.counts, default=2) == 1 else DEPENDENT


class KeyIndex(LazyDatabase):
    """The index in ``data_dir``, which is opened at its first use. Methods block."""

    def __init__(self, data_dir: Path, read_only: bool = False) -> None:
        super().__init__(data_dir / FILE, _KIND, read_only)

    def add(self, job: JobId, model: str, dependence: int, keys: Path) -> None:
        """Add a job with the entries of the file ``keys``, unless it is there."""
        with (
            os_errors_explained(keys),
            keys.open("rb") as file,
            self._database.transaction() as connection,
        ):
            added = connection.execute(
                "INSERT OR IGNORE INTO jobs VALUES (NULL, ?, ?, ?)", (job, model, dependence)
            )
            while added.rowcount and (data := file.read(_KEYS_A_SORT * KEY_ENTRY.size)):
                entries = sorted(KEY_ENTRY.iter_unpack(data))
                connection.executemany(
                    "INSERT OR IGNORE INTO keys VALUES (?, ?, ?, ?)",
                    ((key, added.lastrowid, item, at) for key, item, at in entries),
                )

    def add_retry(self, job: JobId, dependence: int, items: Iterable[tuple[JobId, int]]) -> None:
        """Add a job whose items repeat these ``items`` of other jobs, if those have keys."""
        if not self._path.exists():
            return
        with self._database.transaction() as connection:
            connection.execute(
                "CREATE TEMP TABLE moved (job INTEGER, item INTEGER, new, PRIMARY KEY (job, item))"
            )
            connection.executemany(
                "INSERT INTO moved SELECT number, ?, ? FROM jobs WHERE id = ?",
                ((item, new, old) for new, (old, item) in enumerate(items)),
            )
            added = connection.execute(
                "INSERT INTO jobs SELECT NULL, ?, model, ? FROM moved JOIN jobs ON number = job "
                "LIMIT 1",
                (job, dependence),
            )
            if added.rowcount:
                connection.execute(
                    "INSERT OR IGNORE INTO keys SELECT key, ?, new, at FROM keys CROSS JOIN moved "
                    "USING (job, item)",
                    (added.lastrowid,),
                )
            connection.execute("DROP TABLE moved")

    def find(self, model: str, keys: Sequence[bytes]) -> dict[bytes, list[Entry]]:
        """Return the entries of those ``keys`` that jobs of ``model`` have, newest first."""
        found: dict[bytes, list[Entry]] = {}
        for start in range(0, len(keys), _KEYS_A_QUERY):
            some = keys[start : start + _KEYS_A_QUERY]
            rows = self._database.rows(
                "SELECT key, id, item, at, dependence FROM keys CROSS JOIN jobs ON number = job "  # noqa: S608
                f"WHERE model = ? AND key IN ({','.join('?' * len(some))}) ORDER BY job DESC",
                (model, *some),
            )
            for key, *entry in rows:
                found.setdefault(key, []).append(Entry(*entry))
        return found

    def dependences(self, model: str) -> set[int]:
        """Return what the trials of the jobs of ``model`` have shown; nothing without any."""
        query = "SELECT DISTINCT dependence FROM jobs WHERE model = ?"
        return {one for (one,) in self._database.rows(query, (model,))}

    def is_dependent(self, model: str) -> bool:
        """Whether the rows of ``model`` were tested, and never found to be independent."""
        return self.dependences(model) - {UNTESTED} == {DEPENDENT}

    def remove(self, jobs: Sequence[JobId]) -> None:
        """Delete the entries of ``jobs``."""
        if not jobs or not self._path.exists():
            return
        with self._database.transaction() as connection:
            rows = [(job,) for job in jobs]
            if connection.executemany("DELETE FROM jobs WHERE id = ?", rows).rowcount:
                connection.execute("DELETE FROM keys WHERE job NOT IN (SELECT number FROM jobs)")
        self._database.compact()
