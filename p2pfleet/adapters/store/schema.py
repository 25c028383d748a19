"""The store's tables, as ordered migrations.

Never change a released migration; append a new one.
"""

from __future__ import annotations

import sqlite3

from p2pfleet.adapters.store.database import DatabaseKind, Migration


def first_tables(connection: sqlite3.Connection) -> None:
    """Version 1. Jobs and peers get small numbers, because rows and indexes repeat them."""
    for statement in (
        """CREATE TABLE node (
            name TEXT PRIMARY KEY NOT NULL,
            value INTEGER NOT NULL
        ) WITHOUT ROWID""",
        """CREATE TABLE jobs (
            number INTEGER PRIMARY KEY,
            job BLOB NOT NULL UNIQUE,
            manifest BLOB NOT NULL,
            own INTEGER NOT NULL,
            state TEXT NOT NULL DEFAULT 'active',
            closure BLOB
        )""",
        """CREATE TABLE peers (
            number INTEGER PRIMARY KEY,
            peer BLOB NOT NULL UNIQUE
        )""",
        """CREATE TABLE frames (
            number INTEGER PRIMARY KEY,
            job INTEGER NOT NULL REFERENCES jobs (number),
            author INTEGER NOT NULL REFERENCES peers (number),
            incarnation INTEGER NOT NULL,
            sequence INTEGER NOT NULL,
            sealed BLOB NOT NULL,
            UNIQUE (job, author, incarnation, sequence)
        )""",
        """CREATE TABLE units (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            state TEXT NOT NULL,
            detail BLOB NOT NULL,
            PRIMARY KEY (job, unit)
        ) WITHOUT ROWID""",
        """CREATE TABLE judgements (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            agreed INTEGER NOT NULL,
            PRIMARY KEY (job, unit, peer)
        ) WITHOUT ROWID""",
        """CREATE TABLE addresses (
            number INTEGER PRIMARY KEY,
            peer BLOB NOT NULL,
            address TEXT NOT NULL,
            useful_ms INTEGER NOT NULL,
            UNIQUE (peer, address)
        )""",
    ):
        connection.execute(statement)


def requirement(connection: sqlite3.Connection) -> None:
    """Version 2. What the network's owner asks for: one row, or none."""
    connection.execute(
        """CREATE TABLE requirement (
            number INTEGER PRIMARY KEY CHECK (number = 1),
            sealed BLOB NOT NULL
        )"""
    )


def trust(connection: sqlite3.Connection) -> None:
    """Version 3. What trust rests on: moves instead of judgements, records, proofs, seeds, trust
    snapshots.

    ``moves.place`` is the order of first saving, over all jobs. Records were sums over judgements
    before; now they are kept, and moves of a job join them when it ends.
    """
    for statement in (
        """CREATE TABLE moves (
            place INTEGER PRIMARY KEY,
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            kind TEXT NOT NULL,
            UNIQUE (job, unit, peer)
        )""",
        "CREATE INDEX moves_of_peers ON moves (peer)",
        """CREATE TABLE records (
            model_class TEXT NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            agreed INTEGER NOT NULL,
            contradicted INTEGER NOT NULL,
            milli INTEGER NOT NULL,
            faults INTEGER NOT NULL,
            PRIMARY KEY (model_class, peer)
        ) WITHOUT ROWID""",
        """CREATE TABLE proofs (
            peer INTEGER PRIMARY KEY REFERENCES peers (number),
            first BLOB NOT NULL,
            second BLOB NOT NULL
        )""",
        """CREATE TABLE seeds (
            number INTEGER PRIMARY KEY,
            job INTEGER NOT NULL REFERENCES jobs (number),
            seed_hash BLOB NOT NULL,
            data BLOB NOT NULL,
            UNIQUE (job, seed_hash)
        )""",
        """CREATE TABLE snapshots (
            number INTEGER PRIMARY KEY,
            job INTEGER NOT NULL REFERENCES jobs (number),
            hash BLOB NOT NULL,
            sealed BLOB NOT NULL,
            UNIQUE (job, hash)
        )""",
        "INSERT INTO moves (job, unit, peer, kind) SELECT job, unit, peer,"
        " CASE agreed WHEN 0 THEN 'contradicted' ELSE 'matched' END"
        " FROM judgements ORDER BY job, unit, peer",
        "INSERT INTO records (model_class, peer, agreed, contradicted, milli, faults)"
        " SELECT 'any', judgements.peer, sum(agreed <> 0), sum(agreed = 0), 0, 0"
        " FROM judgements JOIN jobs ON jobs.number = judgements.job"
        " WHERE jobs.state <> 'active' GROUP BY judgements.peer",
        "DROP TABLE judgements",
    ):
        connection.execute(statement)


def credit(connection: sqlite3.Connection) -> None:
    """Version 4. What settled units earned their voters, and the receipts for it."""
    for statement in (
        """CREATE TABLE earnings (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            credit INTEGER NOT NULL,
            PRIMARY KEY (job, unit, peer)
        ) WITHOUT ROWID""",
        """CREATE TABLE receipts (
            job INTEGER NOT NULL REFERENCES jobs (number),
            peer INTEGER NOT NULL REFERENCES peers (number),
            number INTEGER NOT NULL,
            sealed BLOB NOT NULL,
            PRIMARY KEY (job, peer)
        )""",
        "CREATE INDEX receipts_of_peers ON receipts (peer, job)",
    ):
        connection.execute(statement)


def poisoned(connection: sqlite3.Connection) -> None:
    """Version 5. Which jobs were found poisoned, so that nothing of them moves a record."""
    connection.execute("ALTER TABLE jobs ADD COLUMN poisoned INTEGER NOT NULL DEFAULT 0")


def withdrawn(connection: sqlite3.Connection) -> None:
    """Version 6. Votes that count no more, because their authors were caught."""
    connection.execute(
        """CREATE TABLE withdrawn (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            attempt INTEGER NOT NULL,
            PRIMARY KEY (job, unit, peer, attempt)
        ) WITHOUT ROWID"""
    )


def closed_networks(connection: sqlite3.Connection) -> None:
    """Version 7. Who belongs to a closed network: the owner's pages, and whom it invited."""
    for statement in (
        """CREATE TABLE members (
            page INTEGER PRIMARY KEY,
            sealed BLOB NOT NULL
        )""",
        """CREATE TABLE acceptances (
            number INTEGER PRIMARY KEY,
            key BLOB NOT NULL,
            peer BLOB NOT NULL,
            sealed BLOB NOT NULL,
            UNIQUE (key, peer)
        )""",
    ):
        connection.execute(statement)


def jobs_records(connection: sqlite3.Connection) -> None:
    """Version 8. The newest record that a publisher signed of its jobs."""
    connection.execute(
        """CREATE TABLE jobs_records (
            publisher BLOB PRIMARY KEY NOT NULL,
            sealed BLOB NOT NULL
        ) WITHOUT ROWID"""
    )


def shards(connection: sqlite3.Connection) -> None:
    """Version 9. Authors count their frames by shard. Before, every job had one shard."""
    for statement in (
        """CREATE TABLE frames_by_shard (
            number INTEGER PRIMARY KEY,
            job INTEGER NOT NULL REFERENCES jobs (number),
            author INTEGER NOT NULL REFERENCES peers (number),
            shard INTEGER NOT NULL DEFAULT 0,
            incarnation INTEGER NOT NULL,
            sequence INTEGER NOT NULL,
            sealed BLOB NOT NULL,
            UNIQUE (job, author, shard, incarnation, sequence)
        )""",
        "INSERT INTO frames_by_shard"
        " SELECT number, job, author, 0, incarnation, sequence, sealed FROM frames ORDER BY number",
        "DROP TABLE frames",
        "ALTER TABLE frames_by_shard RENAME TO frames",
    ):
        connection.execute(statement)


def energy(connection: sqlite3.Connection) -> None:
    """Version 10. Energy by local day, by job and by unit; ``kind`` and ``method`` keep apart what
    must not be added up unseen. Energies are in microjoules."""
    amount = """
            energy_uj INTEGER NOT NULL,
            cpu_ms INTEGER NOT NULL,
            units INTEGER NOT NULL,
            priced_uj INTEGER NOT NULL,
            cost REAL NOT NULL,
            graded_uj INTEGER NOT NULL,
            carbon_g REAL NOT NULL,
            sunlit_uj INTEGER NOT NULL,
            solar_uj INTEGER NOT NULL,
            sourced_uj INTEGER NOT NULL,
            battery_uj INTEGER NOT NULL"""
    for statement in (
        f"""CREATE TABLE energy_days (
            day INTEGER NOT NULL,
            kind TEXT NOT NULL,
            method TEXT NOT NULL,{amount},
            PRIMARY KEY (day, kind, method)
        ) WITHOUT ROWID""",
        f"""CREATE TABLE energy_jobs (
            day INTEGER NOT NULL,
            job INTEGER NOT NULL REFERENCES jobs (number),
            method TEXT NOT NULL,{amount},
            PRIMARY KEY (day, job, method)
        ) WITHOUT ROWID""",
        f"""CREATE TABLE energy_units (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            day INTEGER NOT NULL,
            method TEXT NOT NULL,{amount},
            PRIMARY KEY (job, unit, day, method)
        ) WITHOUT ROWID""",
        "CREATE INDEX energy_units_by_day ON energy_units (day)",
    ):
        connection.execute(statement)


def spent(connection: sqlite3.Connection) -> None:
    """Version 11. What volunteers told of the energy that one's own jobs took them."""
    connection.execute(
        """CREATE TABLE spent (
            job INTEGER NOT NULL REFERENCES jobs (number),
            peer INTEGER NOT NULL REFERENCES peers (number),
            step INTEGER NOT NULL,
            measured INTEGER NOT NULL,
            PRIMARY KEY (job, peer)
        ) WITHOUT ROWID"""
    )


def private_jobs(connection: sqlite3.Connection) -> None:
    """Version 12. Who was given keys of one's own private jobs."""
    connection.execute(
        """CREATE TABLE keys_given (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            PRIMARY KEY (job, unit, peer)
        ) WITHOUT ROWID"""
    )


def unit_times(connection: sqlite3.Connection) -> None:
    """Version 13. When this node first saw a unit certified, and when it was over (UTC)."""
    connection.execute("ALTER TABLE units ADD COLUMN certified_ms INTEGER")
    connection.execute("ALTER TABLE units ADD COLUMN over_ms INTEGER")


def delegations(connection: sqlite3.Connection) -> None:
    """Version 14. Private jobs whose delegate was given the secret: at the delegate in a box for
    its identity, at the publisher whether all are known to whom the delegate gave keys."""
    connection.execute(
        """CREATE TABLE delegations (
            job INTEGER PRIMARY KEY REFERENCES jobs (number),
            box BLOB NOT NULL,
            listed INTEGER NOT NULL
        )"""
    )


def microseconds(connection: sqlite3.Connection) -> None:
    """Version 15. Processor time in microseconds: many a unit needs less than a millisecond."""
    for table in ("energy_days", "energy_jobs", "energy_units"):
        connection.execute(f"ALTER TABLE {table} RENAME COLUMN cpu_ms TO cpu_us")
        connection.execute(f"UPDATE {table} SET cpu_us = cpu_us * 1000")  # noqa: S608


def audits(connection: sqlite3.Connection) -> None:
    """Version 16. The audit counts of own jobs. Which votes count follows from the moves."""
    connection.execute("ALTER TABLE jobs ADD COLUMN audits BLOB")
    connection.execute("DROP TABLE withdrawn")


MIGRATIONS: tuple[Migration, ...] = (
    first_tables,
    requirement,
    trust,
    credit,
    poisoned,
    withdrawn,
    closed_networks,
    jobs_records,
    shards,
    energy,
    spent,
    private_jobs,
    unit_times,
    delegations,
    microseconds,
    audits,
)

STORE = DatabaseKind(
    name="the store of jobs and credit",
    application_id=0x70326601,
    migrations=MIGRATIONS,
    if_damaged=(
        "Move it away together with its -wal and -shm files (or restore a backup), then start "
        "again. Your identity is a separate file and is kept, and open jobs are recovered from "
        "other nodes. Without a backup, peers' reputations, the ledgers of your own jobs, "
        "unrevealed commitments and the receipts for your work are lost."
    ),
)
