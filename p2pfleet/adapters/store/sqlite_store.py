"""The store: jobs, frames, ledgers, trust records and addresses in one SQLite file."""

import json
import logging
import sqlite3
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import starmap
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from p2pfleet.adapters.store.database import Database, read_only
from p2pfleet.adapters.store.energy_ledger import SqliteEnergyLedger
from p2pfleet.adapters.store.schema import STORE
from p2pfleet.adapters.store.store_writes import SeedData, carry_out
from p2pfleet.core.effects import (
    Earning,
    KeyGiven,
    OwnSeed,
    RecordRow,
    ReputationUpdate,
    SaveDelegation,
    Write,
)
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import JobId, JobIdField, PeerId, PeerIdField
from p2pfleet.core.model.job import UnitIndex
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules import commitment
from p2pfleet.core.rules.reputation import CAUGHT, DIFFERED, Kind
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.ports.store import StoredJob

_log = logging.getLogger(__name__)

MAX_ADDRESSES = 512
MAX_ADDRESSES_PER_PEER = 8
MAX_ADDRESS_CHARACTERS = 200

_Count = Annotated[int, Meta(ge=0)]
_Credit = Annotated[int, Meta(ge=1)]

_sealed_decoder = msgspec.msgpack.Decoder(Sealed)
_seed_decoder = msgspec.msgpack.Decoder(SeedData)

_LAST_RESULTS = """
    SELECT known.peer, (
        SELECT max(at_ms) FROM (
            SELECT coalesce(certified_ms, over_ms, 0) AS at_ms
            FROM moves JOIN units USING (job, unit)
            WHERE peer = known.number ORDER BY place DESC LIMIT 64
        )
    ) AS last_ms
    FROM peers AS known
    WHERE known.peer NOT IN (SELECT peer FROM visitors) AND last_ms IS NOT NULL
"""
"""The dashboard polls this, so it reads only each volunteer's newest updates.

It skips those of removed jobs, which no longer say who was a visitor's tab.
"""


class StoredVolunteer(NamedTuple):
    """A volunteer's counts over all own jobs, and its entry in ``Store.last_results``."""

    agreed: int
    contradicted: int
    last_result_ms: int | None


def active_own_jobs(path: Path) -> list[JobId]:
    """Return the unfinished jobs that the store's node published, whether or not it is running.

    A missing or unreadable store has none: the node reports what is wrong when it opens the store.
    """
    if path.is_file():
        with suppress(sqlite3.Error), closing(read_only(path)) as connection:
            rows = connection.execute("SELECT job FROM jobs WHERE own AND state = 'active'")
            return [JobId(job) for (job,) in rows]
    return []


def open_own_manifests(path: Path) -> dict[JobId, Sealed]:
    """Return the manifests of :func:`active_own_jobs`."""
    if path.is_file():
        with (
            suppress(sqlite3.Error, msgspec.MsgspecError, TypeError),
            closing(read_only(path)) as connection,
        ):
            query = "SELECT job, manifest FROM jobs WHERE own AND state = 'active'"
            rows = connection.execute(query)
            return {JobId(job): _sealed_decoder.decode(data) for job, data in rows}
    return {}


def stored_membership(path: Path) -> list[Sealed]:
    """Return a store's member pages and acceptances, without opening it for writing."""
    if path.is_file():
        with (
            suppress(sqlite3.Error, msgspec.MsgspecError, TypeError),
            closing(read_only(path)) as connection,
        ):
            query = "SELECT sealed FROM members UNION ALL SELECT sealed FROM acceptances"
            return [_sealed_decoder.decode(data) for (data,) in connection.execute(query)]
    return []


def stored_volunteers(path: Path) -> dict[PeerId, StoredVolunteer]:
    """Return the volunteers of a store's own jobs without opening it for writing.

    A missing or unreadable store has none: the node reports what is wrong when it opens the store.
    """
    if not path.is_file():
        return {}
    agreed, contradicted = Counter[PeerId](), Counter[PeerId]()
    try:
        with closing(read_only(path)) as connection:
            # The records have the updates of ended jobs only.
            for peer, right, wrong in connection.execute(
                "SELECT peers.peer, agreed, contradicted FROM records"
                " JOIN peers ON peers.number = records.peer"
            ):
                agreed[peer] += right
                contradicted[peer] += wrong
            for peer, kind, count in connection.execute(
                "SELECT peers.peer, kind, count(*) FROM jobs JOIN moves ON moves.job = jobs.number"
                " JOIN peers ON peers.number = moves.peer"
                " WHERE state = 'active' AND kind <> ? GROUP BY peers.peer, kind",
                (DIFFERED,),
            ):
                (contradicted if kind in CAUGHT else agreed)[peer] += count
            return {
                peer: StoredVolunteer(agreed[peer], contradicted[peer], last_ms or None)
                for peer, last_ms in connection.execute(_LAST_RESULTS)
            }
    except sqlite3.Error:
        return {}


class SqliteStore:
    """The port ``Store`` on SQLite. Every method blocks and may be called from any thread.

    Every method raises :class:`P2pfleetError` when the disk is full, the file cannot be written,
    or it turns out to be damaged.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self.energy = SqliteEnergyLedger(database)

    @classmethod
    def open(cls, path: Path) -> SqliteStore:
        """Open the store at ``path`` (made if missing), check it, and migrate it.

        Raises :class:`P2pfleetError`, with the exit code DAMAGED when the file is damaged or was
        written by a newer p2pfleet. The caller holds the lock of the data folder.
        """
        return cls(Database.open(path, STORE))

    def close(self) -> None:
        """Close the file; idempotent. Everything that returned is durable without it."""
        self._database.close()

    # ---- writing -----------------------------------------------------------------------------

    def apply(self, writes: Sequence[Write]) -> None:
        """Make all of these durable, in order and in one transaction, or none.

        A write about a job that was never saved is our own mistake: AssertionError.
        """
        if not writes:
            return
        with self._database.transaction() as connection:
            carry_out(connection, writes)

    def compact(self) -> None:
        """Shrink the file if most of it is unused, as after the deletion of a flood of jobs."""
        self._database.compact()

    def erase_deleted(self) -> bool:
        """Remove the traces of deleted rows; ``False`` if a reader prevents that."""
        return self._database.erase_deleted()

    def next_incarnation(self, now_ms: int) -> int:
        """Store and return ``max(now_ms, last + 1)``."""
        with self._database.transaction() as connection:
            row = connection.execute("SELECT value FROM node WHERE name = 'incarnation'").fetchone()
            incarnation = now_ms if row is None else max(now_ms, int(row[0]) + 1)
            connection.execute(
                "INSERT INTO node (name, value) VALUES ('incarnation', ?)"
                " ON CONFLICT (name) DO UPDATE SET value = excluded.value",
                (incarnation,),
            )
            return incarnation

    def requirement(self) -> Sealed | None:
        rows = self._database.rows("SELECT sealed FROM requirement")
        return self._sealed(rows[0][0]) if rows else None

    def members(self) -> list[Sealed]:
        return self._all_sealed("SELECT sealed FROM members ORDER BY page")

    def acceptances(self) -> list[Sealed]:
        return self._all_sealed("SELECT sealed FROM acceptances ORDER BY number")

    def jobs_records(self) -> list[Sealed]:
        return self._all_sealed("SELECT sealed FROM jobs_records ORDER BY publisher")

    def save_address(self, peer: PeerId, address: str, now_ms: int) -> None:
        """Remember an address that a connection proved to work.

        At most MAX_ADDRESSES are kept, of one peer at most MAX_ADDRESSES_PER_PEER, so that no
        peer pushes the others out; the oldest go. An address that is too long is not kept.
        """
        if len(address) > MAX_ADDRESS_CHARACTERS:
            _log.debug("an address of %d characters is not remembered", len(address))
            return
        with self._database.transaction() as connection:
            connection.execute(
                "DELETE FROM addresses WHERE (peer, address) = (?, ?)", (peer, address)
            )
            connection.execute(
                "INSERT INTO addresses (peer, address, useful_ms) VALUES (?, ?, ?)",
                (peer, address, now_ms),
            )
            connection.execute(
                "DELETE FROM addresses WHERE number IN (SELECT number FROM addresses"
                " WHERE peer = ? ORDER BY useful_ms DESC, number DESC LIMIT -1 OFFSET ?)",
                (peer, MAX_ADDRESSES_PER_PEER),
            )
            connection.execute(
                "DELETE FROM addresses WHERE number IN (SELECT number FROM addresses"
                " ORDER BY useful_ms DESC, number DESC LIMIT -1 OFFSET ?)",
                (MAX_ADDRESSES,),
            )

    # ---- reading -----------------------------------------------------------------------------

    def forget_addresses(self) -> None:
        """Delete all saved addresses."""
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM addresses")

    def load_addresses(self) -> list[tuple[PeerId, str]]:
        rows = self._database.rows(
            "SELECT peer, address FROM addresses ORDER BY useful_ms DESC, number DESC"
        )
        return [(PeerId(peer), address) for peer, address in rows]

    def jobs(self) -> list[StoredJob]:
        return self._stored_jobs("ORDER BY number")

    def job(self, job: JobId) -> StoredJob | None:
        return next(iter(self._stored_jobs("WHERE job = ?", job)), None)

    def find_jobs(self, prefix: str) -> list[JobId]:
        """Return up to two jobs, not removed, whose lower-case hex id starts with ``prefix``."""
        rows = self._database.rows(
            "SELECT job FROM jobs WHERE substr(lower(hex(job)), 1, ?) = ? AND state <> 'removed'"
            " LIMIT 2",
            (len(prefix), prefix),
        )
        return [JobId(job) for (job,) in rows]

    def _stored_jobs(self, which: str, *values: bytes) -> list[StoredJob]:
        rows = self._database.rows(
            f"SELECT job, manifest, own, state, closure, audits FROM jobs {which}",  # noqa: S608
            values,
        )
        return [
            StoredJob(
                job=JobId(job),
                manifest=self._sealed(manifest),
                own=bool(own),
                state=state,
                closure=None if closure is None else self._sealed(closure),
                audits=self._audits(audits),
            )
            for job, manifest, own, state, closure, audits in rows
        ]

    def frames(self) -> Iterator[tuple[JobId, Sealed]]:
        last = 0
        while rows := self._database.rows(
            "SELECT frames.number, jobs.job, frames.sealed FROM frames"
            " CROSS JOIN jobs ON jobs.number = frames.job"
            " WHERE jobs.state = 'active' AND frames.number > ? ORDER BY frames.number LIMIT 256",
            (last,),
        ):
            last = rows[-1][0]
            yield from ((JobId(job), self._sealed(sealed)) for _, job, sealed in rows)

    def frames_by(self, job: JobId, author: PeerId) -> list[Sealed]:
        return self._all_sealed(
            "SELECT sealed FROM frames WHERE job = (SELECT number FROM jobs WHERE job = ?)"
            " AND author = (SELECT number FROM peers WHERE peer = ?)",
            (job, author),
        )

    def job_frames(self, job: JobId) -> list[Sealed]:
        return self._sealed_of("frames", job, "number")

    def frame_range(
        self, job: JobId, author: PeerId, incarnation: int, first: int, end: int, shard: int = 0
    ) -> list[Sealed]:
        return self._all_sealed(
            "SELECT sealed FROM frames WHERE job = (SELECT number FROM jobs WHERE job = ?)"
            " AND author = (SELECT number FROM peers WHERE peer = ?)"
            " AND shard = ? AND incarnation = ? AND sequence >= ? AND sequence < ?"
            " ORDER BY sequence",
            (job, author, shard, incarnation, first, end),
        )

    def units(self, job: JobId) -> list[tuple[int, str, bytes]]:
        return self._rows_of("units", job, "unit, state, detail", "unit")

    def units_among(self, job: JobId, units: Sequence[int]) -> list[tuple[int, str, bytes]]:
        return self._database.rows(
            "SELECT unit, state, detail FROM units"
            " WHERE job = (SELECT number FROM jobs WHERE job = ?)"
            " AND unit IN (SELECT value FROM json_each(?)) ORDER BY unit",
            (job, str(list(units))),
        )

    def unit_times(self, job: JobId) -> list[tuple[int | None, int | None]]:
        return self._rows_of("units", job, "certified_ms, over_ms", "unit")

    # ---- what trust rests on -----------------------------------------------------------------

    def records(self) -> list[RecordRow]:
        rows = self._database.rows(
            "SELECT model_class, peers.peer, agreed, contradicted, milli, faults, own, caught_ms,"
            " catches FROM records JOIN peers ON peers.number = records.peer"
            " ORDER BY model_class, peers.peer"
        )
        return [
            RecordRow(model_class, peer, Record(*counts), caught_ms, catches)
            for model_class, peer, *counts, caught_ms, catches in self._checked(
                rows,
                tuple[str, PeerIdField, _Count, _Count, _Count, _Count, _Count, _Count, _Count],
            )
        ]

    def moves(self, job: JobId) -> list[ReputationUpdate]:
        rows = self._rows_of("moves", job, "unit, peers.peer, kind", "place")
        checked = self._checked(rows, tuple[UnitIndex, PeerIdField, Kind])
        return list(starmap(ReputationUpdate, checked))

    def keys_given(self, job: JobId) -> list[KeyGiven]:
        rows = self._rows_of("keys_given", job, "unit, peers.peer", "unit, peers.peer")
        return list(starmap(KeyGiven, self._checked(rows, tuple[UnitIndex, PeerIdField])))

    def delegation(self, job: JobId) -> SaveDelegation | None:
        rows = self._rows_of("delegations", job, "box, listed", "job")
        for box, listed in self._checked(rows, tuple[bytes, _Count]):
            return SaveDelegation(job, box, bool(listed))
        return None

    def latest_moves(self, most: int) -> list[tuple[PeerId, str, int | None]]:
        rows = self._database.rows(
            "SELECT peers.peer, kind, coalesce(certified_ms, over_ms) FROM moves"
            " JOIN peers ON peers.number = moves.peer"
            " LEFT JOIN units ON units.job = moves.job AND units.unit = moves.unit"
            " ORDER BY place DESC LIMIT ?",
            (most,),
        )
        return self._checked(rows, tuple[PeerIdField, Kind, int | None])

    def last_results(self) -> dict[PeerId, int | None]:
        """Return when the unit of each volunteer's latest reputation update was certified (UTC).

        It covers the stored own jobs, and leaves out visitors' tabs. Early releases kept no times.
        """
        rows = self._database.rows(_LAST_RESULTS)
        return {peer: at_ms or None for peer, at_ms in self._checked(rows, tuple[PeerIdField, int])}

    def story(
        self, peer: PeerId, kinds: Sequence[str] = (), last: int | None = None
    ) -> list[tuple[JobId, int, str, int]]:
        rows = self._database.rows(
            "SELECT jobs.job, unit, kind, place FROM moves JOIN jobs ON jobs.number = moves.job"
            " WHERE peer = (SELECT number FROM peers WHERE peer = ?)"
            " AND (? OR kind IN (SELECT value FROM json_each(?))) ORDER BY place DESC LIMIT ?",
            (peer, not kinds, json.dumps(list(kinds)), -1 if last is None else last),
        )
        return self._checked(rows[::-1], tuple[JobIdField, UnitIndex, Kind, int])

    def proofs(self) -> list[tuple[PeerId, Sealed, Sealed]]:
        rows = self._database.rows(
            "SELECT peers.peer, first, second FROM proofs"
            " JOIN peers ON peers.number = proofs.peer ORDER BY peers.peer"
        )
        return [
            (PeerId(peer), self._sealed(first), self._sealed(second))
            for peer, first, second in rows
        ]

    def seeds(self, job: JobId) -> list[OwnSeed]:
        rows = self._rows_of("seeds", job, "seed_hash, data", "number")
        return [self._seed(seed_hash, data) for seed_hash, data in rows]

    def visitors(self, job: JobId) -> list[Sealed]:
        return self._sealed_of("visitors", job, "peer")

    def snapshots(self, job: JobId) -> list[Sealed]:
        return self._sealed_of("snapshots", job, "number")

    # ---- credit ------------------------------------------------------------------------------

    def earnings(self, job: JobId) -> list[Earning]:
        columns = "unit, peers.peer, credit"
        rows = self._rows_of("earnings", job, columns, "unit, peers.peer")
        return list(starmap(Earning, self._checked(rows, tuple[UnitIndex, PeerIdField, _Credit])))

    def work_done(self, jobs: Sequence[JobId]) -> tuple[int, int]:
        """Count the peers with an accepted result in own ``jobs``, and give the last one's time."""
        peers, last_ms = set[int](), 0
        for job in jobs:
            peers.update(peer for (peer,) in self._rows_of("earnings", job, "DISTINCT peer", "1"))
            ((over_ms,),) = self._rows_of("units", job, "max(over_ms)", "1")
            last_ms = max(last_ms, over_ms or 0)
        return len(peers), last_ms

    def receipts(self, job: JobId | None = None) -> list[Sealed]:
        which = "" if job is None else " WHERE jobs.job = ?"
        return self._all_sealed(
            "SELECT sealed FROM receipts JOIN jobs ON jobs.number = receipts.job"  # noqa: S608
            f" JOIN peers ON peers.number = receipts.peer{which} ORDER BY receipts.job, peers.peer",
            () if job is None else (job,),
        )

    def spent(self, job: JobId) -> tuple[list[tuple[int, bool]], int]:
        """Return an own job's energy reports as (step, measured), and its number of receipts."""
        told = self._rows_of("spent", job, "step, measured", "step, measured")
        ((earned,),) = self._rows_of("receipts", job, "count(*)", "job")
        return [(step, bool(measured)) for step, measured in told], earned

    def receipts_for(self, peer: PeerId, most: int) -> list[Sealed]:
        return self._all_sealed(
            "SELECT sealed FROM receipts JOIN jobs ON jobs.number = receipts.job"
            " WHERE receipts.peer = (SELECT number FROM peers WHERE peer = ?) AND jobs.own <> 0"
            " ORDER BY receipts.job DESC LIMIT ?",
            (peer, most),
        )

    # ---- checking what was read --------------------------------------------------------------

    def _rows_of(self, table: str, job: JobId, columns: str, order: str) -> list[Any]:
        """Select a job's rows; a column ``peers.peer`` is the id behind the table's peer number."""
        peers = f" JOIN peers ON peers.number = {table}.peer" if "peers.peer" in columns else ""
        return self._database.rows(
            f"SELECT {columns} FROM {table}{peers}"  # noqa: S608
            f" WHERE job = (SELECT number FROM jobs WHERE job = ?) ORDER BY {order}",
            (job,),
        )

    def _sealed_of(self, table: str, job: JobId, order: str) -> list[Sealed]:
        return [self._sealed(sealed) for (sealed,) in self._rows_of(table, job, "sealed", order)]

    def _all_sealed(self, query: str, parameters: Sequence[Any] = ()) -> list[Sealed]:
        return [self._sealed(sealed) for (sealed,) in self._database.rows(query, parameters)]

    def _checked(self, rows: list[Any], kind: Any) -> list[Any]:
        """The rows, each of which is a ``kind``: SQLite itself keeps no column to its type."""
        try:
            return msgspec.convert(rows, list[kind])
        except msgspec.ValidationError as error:
            raise self._database.damaged("a table row is invalid") from error

    def _seed(self, seed_hash: bytes, data: bytes) -> OwnSeed:
        try:
            kept = _seed_decoder.decode(data)
        except (msgspec.MsgspecError, TypeError) as error:
            raise self._database.damaged("a seed in it cannot be read") from error
        if commitment.seed_hash(kept.seed) != seed_hash:
            raise self._database.damaged("a seed in it does not match its commitment")
        return OwnSeed(seed_hash, kept.seed, kept.items)

    def _audits(self, data: bytes | None) -> AuditTally:
        try:
            return AuditTally() if data is None else msgspec.msgpack.decode(data, type=AuditTally)
        except (msgspec.MsgspecError, TypeError) as error:
            raise self._database.damaged("the audit counts of a job cannot be read") from error

    def _sealed(self, data: bytes) -> Sealed:
        try:
            return _sealed_decoder.decode(data)
        except (msgspec.MsgspecError, TypeError) as error:
            raise self._database.damaged("a message in it cannot be read") from error
