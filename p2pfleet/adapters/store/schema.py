"""The store's tables, as ordered migrations.

Never change a released migration; append a new one.
"""

from p2pfleet.adapters.store.database import DatabaseKind, Migration, statements

_AMOUNT = """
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

MIGRATIONS: tuple[Migration, ...] = (
    # Version 1. Jobs and peers get small numbers, because rows and indexes repeat them.
    statements(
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
    ),
    # Version 2. The network owner's requirement: one row, or none.
    statements(
        """CREATE TABLE requirement (
            number INTEGER PRIMARY KEY CHECK (number = 1),
            sealed BLOB NOT NULL
        )"""
    ),
    # Version 3. Reputation updates (``moves``) replace judgements; ``place`` is their order of
    # first saving over all jobs. A job's updates join ``records`` when it ends.
    statements(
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
    ),
    # Version 4. The credit that settled units earned, and its receipts.
    statements(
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
    ),
    # Version 5. Jobs found poisoned, which change no reputation.
    statements("ALTER TABLE jobs ADD COLUMN poisoned INTEGER NOT NULL DEFAULT 0"),
    # Version 6. Votes withdrawn because their authors were caught.
    statements(
        """CREATE TABLE withdrawn (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            attempt INTEGER NOT NULL,
            PRIMARY KEY (job, unit, peer, attempt)
        ) WITHOUT ROWID"""
    ),
    # Version 7. A closed network's membership pages and acceptances.
    statements(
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
    ),
    # Version 8. Each publisher's newest jobs record.
    statements(
        """CREATE TABLE jobs_records (
            publisher BLOB PRIMARY KEY NOT NULL,
            sealed BLOB NOT NULL
        ) WITHOUT ROWID"""
    ),
    # Version 9. Frames are numbered per shard; existing ones belong to shard 0.
    statements(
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
    ),
    # Version 10. Energy in microjoules by local day, job and unit. ``kind`` and ``method`` separate
    # amounts that must not be summed silently.
    statements(
        f"""CREATE TABLE energy_days (
            day INTEGER NOT NULL,
            kind TEXT NOT NULL,
            method TEXT NOT NULL,{_AMOUNT},
            PRIMARY KEY (day, kind, method)
        ) WITHOUT ROWID""",
        f"""CREATE TABLE energy_jobs (
            day INTEGER NOT NULL,
            job INTEGER NOT NULL REFERENCES jobs (number),
            method TEXT NOT NULL,{_AMOUNT},
            PRIMARY KEY (day, job, method)
        ) WITHOUT ROWID""",
        f"""CREATE TABLE energy_units (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            day INTEGER NOT NULL,
            method TEXT NOT NULL,{_AMOUNT},
            PRIMARY KEY (job, unit, day, method)
        ) WITHOUT ROWID""",
        "CREATE INDEX energy_units_by_day ON energy_units (day)",
    ),
    # Version 11. Volunteers' energy reports for own jobs.
    statements(
        """CREATE TABLE spent (
            job INTEGER NOT NULL REFERENCES jobs (number),
            peer INTEGER NOT NULL REFERENCES peers (number),
            step INTEGER NOT NULL,
            measured INTEGER NOT NULL,
            PRIMARY KEY (job, peer)
        ) WITHOUT ROWID"""
    ),
    # Version 12. Who was given keys of private jobs.
    statements(
        """CREATE TABLE keys_given (
            job INTEGER NOT NULL REFERENCES jobs (number),
            unit INTEGER NOT NULL,
            peer INTEGER NOT NULL REFERENCES peers (number),
            PRIMARY KEY (job, unit, peer)
        ) WITHOUT ROWID"""
    ),
    # Version 13. When this node first saw a unit certified, and final (UTC).
    statements(
        "ALTER TABLE units ADD COLUMN certified_ms INTEGER",
        "ALTER TABLE units ADD COLUMN over_ms INTEGER",
    ),
    # Version 14. Private jobs whose delegate holds the secret (``SaveDelegation``).
    statements(
        """CREATE TABLE delegations (
            job INTEGER PRIMARY KEY REFERENCES jobs (number),
            box BLOB NOT NULL,
            listed INTEGER NOT NULL
        )"""
    ),
    # Version 15. CPU time in microseconds, since many units take less than a millisecond.
    statements(
        "ALTER TABLE energy_days RENAME COLUMN cpu_ms TO cpu_us",
        "UPDATE energy_days SET cpu_us = cpu_us * 1000",
        "ALTER TABLE energy_jobs RENAME COLUMN cpu_ms TO cpu_us",
        "UPDATE energy_jobs SET cpu_us = cpu_us * 1000",
        "ALTER TABLE energy_units RENAME COLUMN cpu_ms TO cpu_us",
        "UPDATE energy_units SET cpu_us = cpu_us * 1000",
    ),
    # Version 16. The audit counts of own jobs. Which votes count follows from ``moves``.
    statements("ALTER TABLE jobs ADD COLUMN audits BLOB", "DROP TABLE withdrawn"),
    # Version 17. The statements by which browser tabs name their gateway (``SaveVisitor``).
    statements(
        """CREATE TABLE visitors (
            job INTEGER NOT NULL REFERENCES jobs (number),
            peer BLOB NOT NULL,
            sealed BLOB NOT NULL,
            PRIMARY KEY (job, peer)
        ) WITHOUT ROWID"""
    ),
    # Version 18. A peer's checks by the publisher itself, and when it was last caught (UTC).
    statements(
        "ALTER TABLE records ADD COLUMN own INTEGER NOT NULL DEFAULT 0",
        "ALTER TABLE records ADD COLUMN caught_ms INTEGER NOT NULL DEFAULT 0",
    ),
    # Version 19. How often a peer was caught.
    statements(
        "ALTER TABLE records ADD COLUMN catches INTEGER NOT NULL DEFAULT 0",
        "UPDATE records SET catches = 1 WHERE caught_ms > 0 AND contradicted > 0",
    ),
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
