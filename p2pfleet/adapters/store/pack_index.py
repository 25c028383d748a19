"""The index of the blob files: lengths, pack members, pins and last use.

The files are authoritative for contents. A blob is *evictable* if it and its members have no pins
other than *spare* ones. The column ``spare`` is 1 for an input, 2 for an output of another
publisher's expired job, and for an own output the time at which it was saved, in seconds.

A blob without any pin is *garbage*, unless ``retained`` lists it: as a model, or as an *orphan*,
whose job is unknown because a database was lost. An orphan may be somebody's only copy of a result.

Members are keyed by hash, so each insert would write a different page. New members therefore stay
*unsorted*, as one row per pack and a copy in memory, and are inserted about ten thousand at a time.
"""

import struct
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import cache
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from p2pfleet.adapters.store.database import (
    Database,
    DatabaseKind,
    insert_rows,
    statements,
)
from p2pfleet.core.model.ids import Cid, cid_from_sha256

_PAGE_ROWS = 256
UNSORTED_MAX = 16_384
ONE_SAVE_S = 60
"""The parts of a task are spared one after another, within this time."""
_MEMBER = struct.Struct(">36sQQ")
_PIN = (
    "INSERT INTO pins (owner, cid) VALUES (?, ?) ON CONFLICT (owner, cid) DO UPDATE SET spare = 0"
)

_HAS_PIN = (
    "(EXISTS (SELECT 1 FROM pins WHERE pins.cid = blobs.cid AND {0})"
    " OR EXISTS (SELECT 1 FROM members JOIN pins ON pins.cid = members.cid"
    "  WHERE members.pack = blobs.number AND {0}))"
)

_PINNED_BY = (
    "SELECT cid FROM pins WHERE owner = ?1 UNION SELECT blobs.cid FROM pins"
    " JOIN members ON members.cid = pins.cid JOIN blobs ON number = pack WHERE owner = ?1"
)

_MIGRATIONS = (
    # Version 1. Blobs, the members of packs, and pins.
    statements(
        """CREATE TABLE blobs (
            number INTEGER PRIMARY KEY,
            cid BLOB NOT NULL UNIQUE,
            length INTEGER NOT NULL,
            used INTEGER NOT NULL
        )""",
        "CREATE INDEX blobs_by_use ON blobs (used)",
        """CREATE TABLE members (
            cid BLOB NOT NULL,
            pack INTEGER NOT NULL REFERENCES blobs (number) ON DELETE CASCADE,
            offset INTEGER NOT NULL,
            length INTEGER NOT NULL,
            PRIMARY KEY (cid, pack)
        ) WITHOUT ROWID""",
        "CREATE INDEX members_by_pack ON members (pack)",
        """CREATE TABLE pins (
            owner BLOB NOT NULL,
            cid BLOB NOT NULL,
            PRIMARY KEY (owner, cid)
        ) WITHOUT ROWID""",
        "CREATE INDEX pins_by_cid ON pins (cid)",
    ),
    # Version 2. Spare pins, whose blobs may be evicted for room.
    statements("ALTER TABLE pins ADD COLUMN spare INTEGER NOT NULL DEFAULT 0"),
    # Version 3. The members of the newest packs, which are not in ``members`` yet.
    statements(
        """CREATE TABLE unsorted (
            pack INTEGER NOT NULL REFERENCES blobs (number) ON DELETE CASCADE,
            members BLOB NOT NULL
        )"""
    ),
    # Version 4. Models and orphans. Each unpinned blob starts as an orphan whose time is over.
    statements(
        """CREATE TABLE retained (
            cid BLOB PRIMARY KEY NOT NULL,
            model INTEGER NOT NULL,
            since_s INTEGER NOT NULL
        ) WITHOUT ROWID""",
        "INSERT INTO retained SELECT cid, 0, 0 FROM blobs WHERE cid NOT IN (SELECT cid FROM pins)",
    ),
)
PACK_INDEX = DatabaseKind(
    name="the blob index",
    application_id=0x70326602,
    migrations=_MIGRATIONS,
    if_damaged=(
        "Move it away together with its -wal and -shm files, then start again. The blobs are "
        "kept, checked and indexed again. The positions of results within packs are lost, so "
        "those of open jobs may be computed or fetched again."
    ),
)


class BlobLocation(NamedTuple):
    """Where a content lies: in the file of ``blob`` (``blob_length`` bytes), from ``offset``."""

    blob: Cid
    offset: int
    length: int
    blob_length: int


class Member(NamedTuple):
    """A content inside a pack."""

    cid: Cid
    offset: int
    length: int


@cache
def _places_query(count: int) -> str:
    named = ", ".join(f"?{number + 1}" for number in range(count))
    return (
        f"SELECT 0, cid, cid, 0, length, length FROM blobs WHERE cid IN ({named}) UNION ALL"  # noqa: S608
        " SELECT pack, members.cid, blobs.cid, members.offset, members.length, blobs.length"
        f" FROM members JOIN blobs ON blobs.number = pack WHERE members.cid IN ({named})"
    )


class PackIndex:
    """Rows about blobs. For one thread at a time; every method is durable on return."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._unsorted: dict[Cid, BlobLocation] = {}
        for cid, length, members in database.rows(
            "SELECT cid, length, members FROM unsorted JOIN blobs ON number = pack ORDER BY pack"
        ):
            if len(members) % _MEMBER.size:
                database.close()
                raise database.damaged("a pack's member list is truncated")
            self._remember(cid, length, _MEMBER.iter_unpack(members))

    @classmethod
    def open(cls, path: Path) -> PackIndex:
        """Open the index at ``path``. Raises :class:`P2pfleetError` as ``Database.open``."""
        return cls(Database.open(path, PACK_INDEX))

    def close(self) -> None:
        self._database.close()

    def total_bytes(self) -> int:
        """The lengths of all blobs together."""
        return int(self._database.rows("SELECT coalesce(sum(length), 0) FROM blobs")[0][0])

    def count(self) -> int:
        """Return the number of blob files."""
        return int(self._database.rows("SELECT count(*) FROM blobs")[0][0])

    def last_use(self) -> int:
        """The highest number of use that any blob has."""
        return int(self._database.rows("SELECT coalesce(max(used), 0) FROM blobs")[0][0])

    def places(self, cids: Sequence[Cid], any_copy: bool) -> dict[Cid, BlobLocation]:
        """Where those of ``cids`` lie that are known: as a blob of its own if there is one, else
        inside the oldest pack; or wherever it is found first, if ``any_copy`` will do."""
        found = {cid: self._unsorted[cid] for cid in cids if cid in self._unsorted}
        if any_copy:
            cids = [cid for cid in cids if cid not in found]
        for start in range(0, len(cids), _PAGE_ROWS):
            page = list(cids[start : start + _PAGE_ROWS])
            # Filled up to a power of two, so that a few prepared statements serve all.
            size = 1 << (len(page) - 1).bit_length()
            rows = self._database.rows(_places_query(size), page + [None] * (size - len(page)))
            for _, cid, *place in sorted(rows, key=itemgetter(0), reverse=True):
                found[cid] = BlobLocation._make(place)
        return found

    def blobs_between(self, low: bytes, high: bytes) -> dict[Cid, int]:
        """The lengths of the blobs whose SHA-256 is at least ``low`` and at most ``high``."""
        rows = self._database.rows(
            "SELECT cid, length FROM blobs WHERE cid BETWEEN ? AND ?",
            (cid_from_sha256(low), cid_from_sha256(high)),
        )
        return {Cid(cid): length for cid, length in rows}

    def add(
        self,
        cid: Cid,
        length: int,
        members: Sequence[Member],
        used: int,
        owner: bytes | None = None,
    ) -> bool:
        """Enter a blob and its members, pinned for ``owner``; ``False`` if the blob was known
        (members are added)."""
        if len(self._unsorted) >= UNSORTED_MAX:
            self._sort_in()
        with self._database.transaction() as connection:
            added = connection.execute(
                "INSERT INTO blobs (cid, length, used) VALUES (?, ?, ?)"
                " ON CONFLICT (cid) DO NOTHING",
                (cid, length, used),
            ).rowcount
            if members:
                connection.execute(
                    "INSERT INTO unsorted SELECT number, ? FROM blobs WHERE cid = ?",
                    (b"".join([_MEMBER.pack(*member) for member in members]), cid),
                )
            if owner is not None:
                connection.execute(_PIN, (owner, cid))
        self._remember(cid, length, members)
        return added == 1

    def _remember(self, pack: Cid, size: int, members: Iterable[tuple[Cid, int, int]]) -> None:
        for cid, offset, length in members:
            self._unsorted.setdefault(cid, BlobLocation(pack, offset, length, size))

    def _sort_in(self) -> None:
        """Let ``members`` have all members."""
        if not self._unsorted:
            return
        with self._database.transaction() as connection:
            packs = connection.execute("SELECT pack, members FROM unsorted").fetchall()
            insert_rows(
                connection,
                "INSERT INTO members (cid, offset, length, pack) VALUES {}"
                " ON CONFLICT (cid, pack) DO NOTHING",
                sorted((*row, pack) for pack, rows in packs for row in _MEMBER.iter_unpack(rows)),
            )
            connection.execute("DELETE FROM unsorted")
        self._unsorted.clear()

    def remove(self, cids: Iterable[Cid]) -> None:
        """Take out blobs, with their members. Pins stay: they say what is wanted."""
        self._sort_in()
        with self._database.transaction() as connection:
            connection.executemany("DELETE FROM blobs WHERE cid = ?", [(cid,) for cid in cids])

    def note_use(self, uses: Mapping[Cid, int]) -> None:
        """Set the number of the last use; a higher number is a later use."""
        with self._database.transaction() as connection:
            connection.executemany(
                "UPDATE blobs SET used = ? WHERE cid = ?",
                [(used, cid) for cid, used in uses.items()],
            )

    def evictable(self) -> Iterator[tuple[Cid, int]]:
        """(blob, length) of what nobody needs: the least recently used first, outputs last.

        Outputs that are saved in a file go before those that their publisher has yet to collect.
        """
        self._sort_in()
        yield from self._by_use(f"NOT {_HAS_PIN.format('spare <> 1')}")
        needed, kept, saved = map(_HAS_PIN.format, ("NOT spare", "spare = 2", "spare > 2"))
        yield from self._by_use(f"NOT {needed} AND NOT {kept} AND {saved}")
        yield from self._by_use(f"NOT {needed} AND {kept}")

    def _by_use(self, condition: str) -> Iterator[tuple[Cid, int]]:
        used, number = -1, -1
        while True:
            rows = self._database.rows(
                "SELECT used, number, cid, length FROM blobs WHERE (used, number) > (?, ?)"  # noqa: S608
                f" AND {condition} ORDER BY used, number LIMIT ?",
                (used, number, _PAGE_ROWS),
            )
            for used, number, cid, length in rows:  # noqa: B007 (the last row begins the next page)
                yield Cid(cid), length
            if len(rows) < _PAGE_ROWS:
                return

    def unpinned(self, cids: Iterable[Cid]) -> list[Cid]:
        """Return those of ``cids`` that are blobs, and of which nobody pinned any part."""
        self._sort_in()
        query = (
            "SELECT 1 FROM blobs WHERE cid = ?"
            " AND NOT EXISTS (SELECT 1 FROM pins WHERE pins.cid = blobs.cid)"
            " AND NOT EXISTS (SELECT 1 FROM members JOIN pins ON pins.cid = members.cid"
            "  WHERE members.pack = blobs.number)"
        )
        return [cid for cid in cids if self._database.rows(query, (cid,))]

    def held_by(self, owners: Iterable[bytes]) -> Iterator[tuple[bytes, dict[Cid, int]]]:
        """Yield each owner with the lengths of the blobs that it needs, or that were saved last."""
        self._sort_in()
        ((saved,),) = self._database.rows("SELECT coalesce(max(spare), 0) FROM pins")
        since = max(3, saved - ONE_SAVE_S)
        query = (
            "WITH held AS (SELECT cid FROM pins WHERE owner = ? AND (spare IN (0,2) OR spare >= ?))"
            " SELECT cid, length FROM blobs WHERE number IN ("
            "  SELECT number FROM blobs WHERE cid IN held"
            "  UNION SELECT pack FROM members WHERE cid IN held)"
        )
        for owner in owners:
            yield owner, dict(self._database.rows(query, (owner, since)))

    def members_of(self, pack: Cid) -> list[Member]:
        """Return the contents inside a blob."""
        self._sort_in()
        query = (
            "SELECT members.cid, members.offset, members.length FROM members"
            " JOIN blobs ON number = pack WHERE blobs.cid = ?"
        )
        return [Member(*row) for row in self._database.rows(query, (pack,))]

    def pinned_by(self, cid: Cid) -> list[bytes]:
        """Return the owners that need exactly this content."""
        rows = self._database.rows("SELECT owner FROM pins WHERE cid = ? AND NOT spare", (cid,))
        return [owner for (owner,) in rows]

    def pin(self, owner: bytes, cids: Iterable[Cid]) -> None:
        """Add to what ``owner`` needs; a content that is not here yet may be pinned as well."""
        with self._database.transaction() as connection:
            connection.executemany(_PIN, [(owner, cid) for cid in cids])

    def spare(self, owner: bytes, but: Iterable[Cid], inputs: Iterable[Cid], now_s: int) -> None:
        """From now on ``owner`` can do without all that it pinned, ``but`` for these."""
        with self._database.transaction() as connection:
            # The clock may have been set back.
            connection.execute(
                "UPDATE pins SET spare = ?1 WHERE owner = ?2 OR spare > ?1", (max(3, now_s), owner)
            )
            connection.executemany(
                "UPDATE pins SET spare = ? WHERE owner = ? AND cid = ?",
                [*((1, owner, cid) for cid in inputs), *((0, owner, cid) for cid in but)],
            )

    def has_spare(self, owner: bytes) -> bool:
        """Whether ``owner`` can do without anything that it pinned."""
        rows = self._database.rows("SELECT 1 FROM pins WHERE owner = ? AND spare LIMIT 1", (owner,))
        return bool(rows)

    def owners(self) -> list[bytes]:
        """Whoever pinned something."""
        return [owner for (owner,) in self._database.rows("SELECT DISTINCT owner FROM pins")]

    def only_of(self, owner: bytes) -> list[tuple[Cid, int]]:
        """(blob, length) of what ``owner`` pinned, or a member of it, and nobody else."""
        self._sort_in()
        rows = self._database.rows(
            "SELECT cid, length FROM blobs WHERE number IN ("
            "  SELECT blobs.number FROM pins JOIN blobs ON blobs.cid = pins.cid WHERE owner = ?1"
            "  UNION SELECT pack FROM pins JOIN members ON members.cid = pins.cid WHERE owner = ?1)"
            " AND NOT EXISTS (SELECT 1 FROM pins WHERE pins.cid = blobs.cid AND owner <> ?1)"
            " AND NOT EXISTS (SELECT 1 FROM members JOIN pins ON pins.cid = members.cid"
            "  WHERE members.pack = blobs.number AND owner <> ?1)",
            (owner,),
        )
        return [(Cid(cid), length) for cid, length in rows]

    def unpin(self, owner: bytes, cids: Iterable[Cid] | None = None) -> None:
        self._sort_in()
        with self._database.transaction() as connection:
            if cids is not None:
                rows = [(owner, cid) for cid in cids]
                connection.executemany("DELETE FROM pins WHERE owner = ? AND cid = ?", rows)
                return
            connection.execute("DELETE FROM pins WHERE owner = ?", (owner,))

    # ---- the blobs of other publishers' jobs ---------------------------------------------------

    def loosen(self, owner: bytes, cids: Iterable[Cid]) -> None:
        """Make the pins of ``owner`` on ``cids`` spare."""
        with self._database.transaction() as connection:
            rows = [(owner, cid) for cid in cids]
            connection.executemany("UPDATE pins SET spare = 1 WHERE owner = ? AND cid = ?", rows)

    def add_models(self, owner: bytes, cids: Sequence[Cid], now_s: int) -> None:
        """Mark blobs as a model of ``owner``. They need not be here yet."""
        with self._database.transaction() as connection:
            for cid in cids:
                connection.execute("INSERT OR IGNORE INTO pins VALUES (?, ?, 1)", (owner, cid))
                connection.execute("REPLACE INTO retained VALUES (?, 1, ?)", (cid, now_s))

    def add_orphans(self, cids: Iterable[Cid], now_s: int) -> None:
        """Retain blobs whose job is unknown."""
        with self._database.transaction() as connection:
            rows = [(cid, now_s) for cid in cids]
            connection.executemany("INSERT OR IGNORE INTO retained VALUES (?, 0, ?)", rows)

    def pins_of(self, owner: bytes) -> list[Cid]:
        """Return what ``owner`` pinned, and the packs that hold any of it."""
        self._sort_in()
        return [cid for (cid,) in self._database.rows(_PINNED_BY, (owner,))]

    def models(self) -> set[Cid]:
        """Return the blobs that are marked as models."""
        return {cid for (cid,) in self._database.rows("SELECT cid FROM retained WHERE model")}

    def has_only_kept(self, owner: bytes) -> bool:
        """Whether all pins of ``owner`` are those that :meth:`release` has ``kept``."""
        query = "SELECT 1 FROM pins WHERE owner = ? AND spare <> 2 LIMIT 1"
        return not self._database.rows(query, (owner,))

    def release(self, owner: bytes, now_s: int, kept: Iterable[Cid] = ()) -> None:
        """Unpin all of ``owner`` but ``kept``. Its models count as used now; none is an orphan."""
        self._sort_in()
        its = f"cid IN ({_PINNED_BY})"
        with self._database.transaction() as connection:
            connection.execute(f"DELETE FROM retained WHERE NOT model AND {its}", (owner,))  # noqa: S608
            connection.execute(f"UPDATE retained SET since_s = ?2 WHERE {its}", (owner, now_s))  # noqa: S608
            connection.execute("DELETE FROM pins WHERE owner = ?", (owner,))
            connection.executemany("INSERT INTO pins VALUES (?, ?, 2)", [(owner, c) for c in kept])

    def expire(self, before_s: float, keep_orphans: bool, arriving: Container[Cid | None]) -> None:
        """Stop retaining the unpinned blobs that are older, or neither here nor ``arriving``."""
        rows = self._database.rows(
            "SELECT cid, since_s < ? AND (model OR NOT ?) AS old FROM retained"
            " WHERE cid NOT IN (SELECT cid FROM pins)"
            " AND (old OR cid NOT IN (SELECT cid FROM blobs))",
            (before_s, keep_orphans),
        )
        if gone := [(cid,) for cid, old in rows if old or cid not in arriving]:
            with self._database.transaction() as connection:
                connection.executemany("DELETE FROM retained WHERE cid = ?", gone)

    def is_wanted(self, cid: Cid) -> bool:
        """Whether exactly this content is pinned or retained."""
        query = "SELECT 1 FROM pins WHERE cid = ?1 UNION SELECT 1 FROM retained WHERE cid = ?1"
        return bool(self._database.rows(query, (cid,)))

    def garbage(self, after: int) -> list[tuple[int, Cid]]:
        """Return a page of the garbage as (number, blob), from the number ``after`` on."""
        query = (
            f"SELECT number, cid FROM blobs WHERE number > ? AND NOT {_HAS_PIN.format('1')}"  # noqa: S608
            " AND cid NOT IN (SELECT cid FROM retained) ORDER BY number LIMIT ?"
        )
        rows = self._database.rows(query, (after, _PAGE_ROWS))
        if rows and self._unsorted:  # one of those members may be pinned
            self._sort_in()
            return self.garbage(after)
        return rows

    def erase_deleted(self) -> bool:
        """Remove the traces of deleted hashes, since a short output can be guessed."""
        return self._database.erase_deleted()
