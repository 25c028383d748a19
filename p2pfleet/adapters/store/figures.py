"""The file ``figures.sqlite``: statements of work, and the amounts behind receipts."""

import sqlite3
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pfleet.adapters.store.database import DatabaseKind
from p2pfleet.adapters.store.lazy_database import LazyDatabase
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.amounts import known_kind
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import PUBLISHERS_MAX, JobAmount, Sealed, WorkStatement
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedStatement

FILE: Final = "figures.sqlite"
PUBLISHER_BYTES = 16 * 2**20
"""Beyond this size of one publisher's statements, the oldest are deleted."""
AMOUNTS_KEPT = 200_000

_TABLES: Final = (
    """CREATE TABLE publishers (
        publisher BLOB PRIMARY KEY, held INTEGER NOT NULL, bytes INTEGER NOT NULL)""",
    """CREATE TABLE statements (
        number INTEGER PRIMARY KEY, publisher BLOB NOT NULL, task BLOB NOT NULL,
        sequence INTEGER NOT NULL, started_ms INTEGER NOT NULL, state TEXT NOT NULL,
        kind TEXT NOT NULL, settled INTEGER NOT NULL, omitted INTEGER NOT NULL,
        signature BLOB NOT NULL, body BLOB NOT NULL, UNIQUE (publisher, task))""",
    "CREATE INDEX in_sequence ON statements (publisher, sequence)",
    "CREATE INDEX by_state ON statements (state, started_ms)",
    """CREATE TABLE shares (
        statement INTEGER, peer BLOB, amount INTEGER NOT NULL, work INTEGER NOT NULL,
        PRIMARY KEY (statement, peer)) WITHOUT ROWID""",
    "CREATE INDEX shares_of_peers ON shares (peer)",
    """CREATE TABLE amounts (
        number INTEGER PRIMARY KEY, peer BLOB NOT NULL, job BLOB NOT NULL, task BLOB NOT NULL,
        kind TEXT NOT NULL, units INTEGER NOT NULL, amount INTEGER NOT NULL, UNIQUE (peer, job))""",
    "CREATE TABLE counted (job BLOB PRIMARY KEY, task BLOB NOT NULL, final INTEGER NOT NULL)",
)


def _create_tables(connection: sqlite3.Connection) -> None:
    for statement in _TABLES:
        connection.execute(statement)


def _add_arrival(connection: sqlite3.Connection) -> None:
    """The stored statements have only their signers' word for their time."""
    connection.execute("ALTER TABLE statements ADD COLUMN arrived_ms INTEGER NOT NULL DEFAULT 0")
    connection.execute("UPDATE statements SET arrived_ms = min(sequence, ?)", (_now_ms(),))


def _now_ms() -> int:
    return time.time_ns() // 10**6


_KIND: Final = DatabaseKind(
    name="the store of the project's figures",
    application_id=0x70326604,
    migrations=(_create_tables, _add_arrival),
    if_damaged=(
        "Stop the node, and delete it together with its -wal and -shm files. Publishers count "
        "their stored jobs again, and send their figures when they connect."
    ),
)


class Totals(NamedTuple):
    """The ``amounts`` by kind, and the ``helpers``; there are more of them if some are omitted."""

    amounts: dict[str, int]
    helpers: int
    omitted: bool


class FigureStore(LazyDatabase):
    """The figures in ``data_dir``. The first write makes the file.

    Methods block, and raise :class:`P2pfleetError`. Sums use ``total``, which cannot overflow.

    Attributes:
        cutoffs: Returns a time for earlier keys of the project. Their statements that arrived
            before it are added to all sums, and to the completed tasks.
    """

    def __init__(self, data_dir: Path) -> None:
        super().__init__(data_dir / FILE, _KIND)
        self.cutoffs: Callable[[], Mapping[PeerId, int]] = dict

    def _counting(self) -> str:
        """Return the condition for the statements of the publishers ``{}``, and the kept ones."""
        kept = (
            f"publisher = x'{k.hex()}' AND arrived_ms < {t:d}" for k, t in self.cutoffs().items()
        )
        return f"({' OR '.join(['publisher IN ({})', *kept])})"

    def _rows(self, query: str, *values: Any, among: Collection[bytes] = ()) -> list[Any]:
        """Run a query, in which ``{}`` stands for the values ``among``, after the others."""
        if self._opened is None and not self._path.exists():
            return []
        return self._database.rows(query.format(",".join("?" * len(among))), (*values, *among))

    # ---- statements --------------------------------------------------------------------------

    def keep(
        self,
        publisher: PeerId,
        after: int,
        statements: Sequence[VerifiedStatement],
        listed: Collection[PeerId] = (),
    ) -> int:
        """Store a publisher's next statements above ``after``, and return :meth:`held`.

        If there are too many publishers, those that are not ``listed`` are deleted.
        """
        if not statements:
            return self.held(publisher)
        with self._database.transaction() as connection:
            known = dict(connection.execute("SELECT publisher, held FROM publishers"))
            if publisher not in known and len(known) >= 2 * PUBLISHERS_MAX:
                for other in known.keys() - {*listed, *self.cutoffs()}:
                    _trim(connection, other, 0)
                    connection.execute("DELETE FROM publishers WHERE publisher = ?", (other,))
            held: int = known.get(publisher, 0)
            if after <= held:  # otherwise some are missing
                held = statements[-1].statement.sequence
            connection.execute(
                "INSERT INTO publishers VALUES (?, ?, 0)"
                " ON CONFLICT (publisher) DO UPDATE SET held = excluded.held",
                (publisher, held),
            )
            for one in statements:
                _replace(connection, one)
            _trim(connection, publisher, PUBLISHER_BYTES)
        return held

    def held(self, publisher: PeerId) -> int:
        """Return the sequence up to which all of a publisher's statements have arrived."""
        rows = self._rows("SELECT held FROM publishers WHERE publisher = ?", publisher)
        return rows[0][0] if rows else 0

    def after(self, publisher: PeerId, sequence: int, most: int) -> list[Sealed]:
        """Return a publisher's first statements above ``sequence``."""
        rows = self._rows(
            "SELECT body, publisher, signature FROM statements"
            " WHERE publisher = ? AND sequence > ? ORDER BY sequence LIMIT ?",
            publisher, sequence, most,
        )  # fmt: skip
        return [Sealed(*row) for row in rows]

    def of_task(self, publisher: PeerId, task: JobId) -> WorkStatement | None:
        """Return the statement on one task."""
        query = "SELECT body FROM statements WHERE publisher = ? AND task = ?"
        return next(iter(self._decoded(self._rows(query, publisher, task))), None)

    def newest(self, publishers: Collection[PeerId], state: str, most: int) -> list[WorkStatement]:
        """Return the statements on the tasks in ``state`` that started last."""
        query = "SELECT body FROM statements WHERE state = ? AND "
        query += "publisher IN ({})" if state == "active" else self._counting()
        query += f" ORDER BY started_ms DESC LIMIT {most:d}"
        return self._decoded(self._rows(query, state, among=publishers))

    def _decoded(self, rows: Iterable[tuple[bytes]]) -> list[WorkStatement]:
        try:
            return [decode(body, WorkStatement, MAX_FRAME_BYTES) for (body,) in rows]
        except Malformed as error:
            raise self._database.damaged(str(error)) from error

    def totals(self, publishers: Collection[PeerId]) -> Totals:
        """Add up the statements of ``publishers``."""
        kinds = self._rows(
            "SELECT kind, total(settled), max(omitted) FROM statements"  # noqa: S608
            f" WHERE {self._counting()} GROUP BY kind",
            among=publishers,
        )
        helpers = self._rows(
            "SELECT count(DISTINCT peer) FROM shares"  # noqa: S608
            f" WHERE statement IN (SELECT number FROM statements WHERE {self._counting()})",
            among=publishers,
        )
        amounts = {kind: int(settled) for kind, settled, _ in kinds}
        return Totals(amounts, helpers[0][0] if helpers else 0, any(row[2] for row in kinds))

    def shares(self, peer: PeerId, publishers: Collection[PeerId]) -> tuple[int, dict[str, int]]:
        """Return a peer's operations in the statements of ``publishers``, and its amounts."""
        rows = self._rows(
            "SELECT kind, total(amount), total(work) FROM shares"  # noqa: S608
            " CROSS JOIN statements ON number = statement"
            f" WHERE peer = ? AND {self._counting()} GROUP BY kind",
            peer, among=publishers,
        )  # fmt: skip
        return int(sum(row[2] for row in rows)), {kind: int(amount) for kind, amount, _ in rows}

    def naming(self, publisher: PeerId, peer: PeerId) -> list[WorkStatement]:
        """Return the statements of ``publisher`` that give ``peer`` a share."""
        query = "SELECT body FROM shares CROSS JOIN statements ON number = statement"
        return self._decoded(
            self._rows(f"{query} WHERE peer = ? AND publisher = ?", peer, publisher)
        )

    def has_share(self, peer: PeerId) -> bool:
        """Whether any statement gives ``peer`` a share."""
        return bool(self._rows("SELECT 1 FROM shares WHERE peer = ? LIMIT 1", peer))

    # ---- amounts -----------------------------------------------------------------------------

    def keep_amounts(self, rows: Sequence[tuple[PeerId, JobAmount]]) -> None:
        """Store what peers did in jobs. The latest ``AMOUNTS_KEPT`` stay."""
        with self._database.transaction() as connection:
            connection.executemany(
                "INSERT INTO amounts VALUES (NULL, ?, ?, ?, ?, ?, ?) ON CONFLICT (peer, job)"
                " DO UPDATE SET units = excluded.units, amount = excluded.amount"
                " WHERE excluded.units > units",
                [(peer, one.job, one.task, one.kind, one.units, one.amount) for peer, one in rows],
            )
            connection.execute(
                "DELETE FROM amounts WHERE number <= (SELECT max(number) FROM amounts) - ?",
                (AMOUNTS_KEPT,),
            )

    def amounts(self, peer: PeerId, most: int) -> list[JobAmount]:
        """Return what a peer did in its latest jobs."""
        query = "SELECT job, task, kind, units, amount FROM amounts WHERE peer = ?"
        rows = self._rows(f"{query} ORDER BY number DESC LIMIT ?", peer, most)
        return [JobAmount(*row) for row in rows]

    def job_amounts(self) -> dict[JobId, JobAmount]:
        """Return the amounts of each job, summed over its peers."""
        query = "SELECT job, task, kind, sum(units), total(amount) FROM amounts GROUP BY job"
        return {
            job: JobAmount(job, task, kind, units, int(amount))
            for job, task, kind, units, amount in self._rows(query)
        }

    # ---- the publisher's own jobs ------------------------------------------------------------

    def counted(self) -> dict[JobId, tuple[JobId, bool]]:
        """Return the task in which each own job is counted, and whether it had ended by then."""
        rows = self._rows("SELECT job, task, final FROM counted")
        return {job: (task, bool(final)) for job, task, final in rows}

    def mark_counted(self, jobs: dict[JobId, tuple[JobId, bool]]) -> None:
        """Add to :meth:`counted`."""
        with self._database.transaction() as connection:
            rows = [(job, *counted) for job, counted in jobs.items()]
            connection.executemany("INSERT OR REPLACE INTO counted VALUES (?, ?, ?)", rows)


def _replace(connection: sqlite3.Connection, new: VerifiedStatement) -> None:
    """Store a statement in place of its task's older one, unless that is at least as new."""
    body, sealed, task = new.statement, new.sealed, new.statement.figures
    query = "SELECT number, sequence FROM statements WHERE publisher = ? AND task = ?"
    for number, sequence in connection.execute(query, (body.publisher, task.task)).fetchall():
        if sequence >= body.sequence:
            return
        _delete(connection, number)
    row = (
        body.publisher, task.task, body.sequence, task.started_ms, task.state,
        known_kind(task.kind), body.settled, body.helpers > len(body.shares), sealed.signature,
        sealed.body, _now_ms(),
    )  # fmt: skip
    query = "INSERT INTO statements VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
    number = connection.execute(query, row).lastrowid
    shares = [(number, one.peer, one.amount, one.work) for one in body.shares]
    connection.executemany("INSERT INTO shares VALUES (?, ?, ?, ?)", shares)
    _resize(connection, body.publisher, len(sealed.body))


def _trim(connection: sqlite3.Connection, publisher: PeerId, most_bytes: int) -> None:
    oldest = (
        "SELECT number FROM statements JOIN publishers USING (publisher)"
        " WHERE publisher = ? AND bytes > ? ORDER BY sequence LIMIT 1"
    )
    size = "SELECT bytes > ? FROM publishers WHERE publisher = ?"
    while connection.execute(size, (most_bytes, publisher)).fetchone()[0]:
        _delete(connection, connection.execute(oldest, (publisher, most_bytes)).fetchone()[0])


def _delete(connection: sqlite3.Connection, number: int) -> None:
    query = "SELECT publisher, -length(body) FROM statements WHERE number = ?"
    _resize(connection, *connection.execute(query, (number,)).fetchone())
    connection.execute("DELETE FROM statements WHERE number = ?", (number,))
    connection.execute("DELETE FROM shares WHERE statement = ?", (number,))


def _resize(connection: sqlite3.Connection, publisher: PeerId, change: int) -> None:
    query = "UPDATE publishers SET bytes = bytes + ? WHERE publisher = ?"
    connection.execute(query, (change, publisher))
