"""A store of every version that there ever was is opened, and everything in it is found again.

The rows are written as SQL, as the p2pfleet of that version had them: today's code must not be what
decides how yesterday's tables were filled.
"""

from __future__ import annotations

import dataclasses
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.store import SqliteStore, schema, store_writes
from p2pfleet.adapters.store.database import Database
from p2pfleet.core.effects import (
    DropAcceptance,
    Earning,
    KeyGiven,
    RecordRow,
    SaveAcceptance,
    SaveDelegation,
    SaveMembers,
    SaveRecords,
)
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import PeerId, sha256
from p2pfleet.core.model.metering import Amount, Entry
from p2pfleet.core.model.record import Record
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import (
    Acceptance,
    Admission,
    Invitation,
    JobsRecord,
    MemberEntry,
    Members,
    Receipt,
    Sealed,
    Snapshot,
)
from tests.adapters.store.stored_values import (  # fmt: skip
    ALICE,
    BOB,
    CAROL,
    JOB,
    NETWORK,
    closure,
    frame,
    manifest,
    own_seed,
    save_job,
    save_requirement,
    sealed,
)

VERSIONS = range(1, len(schema.MIGRATIONS) + 1)
ENDED = save_job(1).job
SEED = own_seed(1)
SEED_DATA = encode(store_writes.SeedData(SEED.seed, SEED.items))
RECEIPT = sealed(Receipt(NETWORK, JOB, ALICE, BOB, 1, 1, 10, 15, 3), ALICE)
SNAPSHOT = sealed(Snapshot(NETWORK, ALICE, "any", 1, 3, ()), ALICE)
PAGE = sealed(Members(NETWORK, CAROL, BOB[0] >> 4, 1, 3, (MemberEntry(BOB, "b", True),)), CAROL)
KEY = PeerId(sha256(b"an invitation's key"))
OWN_JOBS = sealed(JobsRecord(NETWORK, ALICE, 1, 3, 4, ()), ALICE)


def acceptance(who: PeerId) -> Sealed:
    invitation = sealed(Invitation(NETWORK, CAROL, KEY, "", 1, 3, 4), CAROL)
    shown = sealed(Admission(NETWORK, KEY, who, invitation), KEY)
    return sealed(Acceptance(NETWORK, BOB, 3, shown), BOB)


# What a node of each version wrote into the tables that were new in it.
Row = tuple[str, Sequence[Any]]
FIRST: list[Row] = [
    ("INSERT INTO node VALUES ('incarnation', ?)", (41,)),
    ("INSERT INTO jobs (number, job, manifest, own) VALUES (1, ?, ?, 1)",
     (JOB, encode(manifest()))),
    ("INSERT INTO jobs (number, job, manifest, own, state, closure)"
     " VALUES (2, ?, ?, 0, 'completed', ?)",
     (ENDED, encode(manifest(1)), encode(closure(ENDED, True)))),
    ("INSERT INTO peers VALUES (1, ?), (2, ?)", (BOB, CAROL)),
    *[("INSERT INTO frames (job, author, incarnation, sequence, sealed) VALUES (1, 1, 7, ?, ?)",
       (number, encode(frame(number)))) for number in range(3)],
    ("INSERT INTO units (job, unit, state, detail) VALUES (1, 5, 'failed', ?)", (b"too slow",)),
    ("INSERT INTO addresses (peer, address, useful_ms) VALUES (?, '/ip4/192.0.2.1/tcp/1', 9)",
     (BOB,)),
]  # fmt: skip
JUDGED: list[Row] = [("INSERT INTO judgements VALUES (1, 5, 1, 1)", ()),
                     ("INSERT INTO judgements VALUES (2, 6, 2, 0)", ())]  # fmt: skip
MOVED: list[Row] = [
    ("INSERT INTO moves (job, unit, peer, kind) VALUES (1, 5, 1, 'matched')", ()),
    ("INSERT INTO moves (job, unit, peer, kind) VALUES (2, 6, 2, 'contradicted')", ()),
    ("INSERT INTO records (model_class, peer, agreed, contradicted, milli, faults)"
     " VALUES ('any', 2, 0, 1, 0, 0)", ()),
    ("INSERT INTO proofs VALUES (2, ?, ?)", (encode(frame(0)), encode(frame(1)))),
    ("INSERT INTO seeds (job, seed_hash, data) VALUES (1, ?, ?)", (SEED.seed_hash, SEED_DATA)),
    ("INSERT INTO snapshots (job, hash, sealed) VALUES (1, ?, ?)",
     (SNAPSHOT.hash, encode(SNAPSHOT))),
]  # fmt: skip
ADDED: dict[int, list[Row]] = {
    1: FIRST,
    2: [("INSERT INTO requirement VALUES (1, ?)", (encode(save_requirement(4).requirement),))],
    3: MOVED,
    4: [("INSERT INTO earnings VALUES (1, 5, 1, 15)", ()),
        ("INSERT INTO receipts VALUES (1, 1, 1, ?)", (encode(RECEIPT),))],
    5: [("UPDATE jobs SET poisoned = 1 WHERE number = 2", ())],
    6: [("INSERT INTO withdrawn VALUES (1, 5, 1, 0)", ())],
    7: [("INSERT INTO members VALUES (?, ?)", (BOB[0] >> 4, encode(PAGE))),
        ("INSERT INTO acceptances (key, peer, sealed) VALUES (?, ?, ?)",
         (KEY, ALICE, encode(acceptance(ALICE))))],
    8: [("INSERT INTO jobs_records VALUES (?, ?)", (ALICE, encode(OWN_JOBS)))],
    9: [("INSERT INTO frames (job, author, shard, incarnation, sequence, sealed)"
         " VALUES (1, 1, 2, 7, 0, ?)", (encode(frame(3)),))],
    10: [("INSERT INTO energy_days VALUES (20000, 'units', 'rapl', 5,7,1,0,0,0,0,0,0,0,0)", ()),
         ("INSERT INTO energy_jobs VALUES (20000, 1, 'rapl', 5,7,1,0,0,0,0,0,0,0,0)", ()),
         ("INSERT INTO energy_units VALUES (1, 5, 20000, 'rapl', 5,7,1,0,0,0,0,0,0,0,0)", ())],
    11: [("INSERT INTO spent VALUES (1, 1, 20, 1)", ())],
    12: [("INSERT INTO keys_given VALUES (1, 5, 1)", ())],
    13: [("UPDATE units SET over_ms = 77", ())],
    14: [("INSERT INTO delegations VALUES (1, ?, 0)", (bytes(112),))],
    15: [],
    16: [("UPDATE jobs SET audits = ? WHERE number = 1", (encode(AuditTally(executed=3)),))],
    17: [("INSERT INTO visitors VALUES (1, ?, ?)", (ALICE, encode(SNAPSHOT)))],
    18: [],
    19: [],
}  # fmt: skip


def written_by(version: int, path: Path) -> None:
    kind = dataclasses.replace(schema.STORE, migrations=schema.MIGRATIONS[:version])
    Database.open(path, kind).close()
    rows = [row for number in VERSIONS if number <= version for row in ADDED[number]]
    rows = [row for row in rows if version < 16 or "withdrawn" not in row[0]]
    with closing(sqlite3.connect(path)) as connection:
        for statement, values in rows + (JUDGED if version < 3 else []):
            connection.execute(statement, values)
        connection.commit()


@pytest.fixture(params=VERSIONS)
def version(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture
def store(version: int, tmp_path: Path) -> Iterator[SqliteStore]:
    path = tmp_path / "node.sqlite"
    written_by(version, path)
    opened = SqliteStore.open(path)
    yield opened
    opened.close()


def test_every_version_has_sample_rows() -> None:
    assert sorted(ADDED) == list(VERSIONS)


def test_everything_that_an_older_version_wrote_is_found_again(
    store: SqliteStore, version: int
) -> None:
    active, ended = store.jobs()
    assert (active.job, active.manifest, active.own, active.state) == (
        JOB, manifest(), True, "active",
    )  # fmt: skip
    assert (ended.job, ended.state, ended.closure) == (ENDED, "completed", closure(ENDED, True))
    assert (active.audits.executed, ended.audits) == (3 * (version >= 16), AuditTally())
    assert store.visitors(JOB) == [SNAPSHOT] * (version >= 17)
    numbers = range(4 if version >= 9 else 3)
    assert list(store.frames()) == [(JOB, frame(number)) for number in numbers]
    assert store.frame_range(JOB, BOB, 7, 0, 9) == [frame(number) for number in range(3)]
    assert store.frame_range(JOB, BOB, 7, 0, 9, 2) == ([frame(3)] if version >= 9 else [])
    assert store.units(JOB) == [(5, "failed", b"too slow")]
    assert store.unit_times(JOB) == [(None, 77 if version >= 13 else None)]
    assert store.load_addresses() == [(BOB, "/ip4/192.0.2.1/tcp/1")]
    assert store.next_incarnation(0) == 42
    assert [(move.unit, move.peer, move.kind) for move in store.moves(JOB)] == [(5, BOB, "matched")]
    assert [line[1:3] for line in store.story(CAROL)] == [(6, "contradicted")]
    assert store.records() == [RecordRow("any", CAROL, Record(0, 1))]
    expected = save_requirement(4).requirement
    assert store.requirement() == (expected if version >= 2 else None)
    assert store.proofs() == ([(CAROL, frame(0), frame(1))] if version >= 3 else [])
    assert store.seeds(JOB) == ([SEED] if version >= 3 else [])
    assert store.snapshots(JOB) == ([SNAPSHOT] if version >= 3 else [])
    assert store.earnings(JOB) == ([Earning(5, BOB, 15)] if version >= 4 else [])
    assert store.receipts(JOB) == ([RECEIPT] if version >= 4 else [])
    assert store.members() == ([PAGE] if version >= 7 else [])
    assert store.acceptances() == ([acceptance(ALICE)] if version >= 7 else [])
    assert store.jobs_records() == ([OWN_JOBS] if version >= 8 else [])
    assert store.keys_given(JOB) == ([KeyGiven(5, BOB)] if version >= 12 else [])
    delegation = SaveDelegation(JOB, bytes(112), listed=False)
    assert store.delegation(JOB) == (delegation if version >= 14 else None)
    cpu_us = 7_000 if version < 15 else 7
    used = [Amount(energy_uj=5, cpu_us=cpu_us, units=1)] if version >= 10 else []
    assert [row.amount for row in store.energy.days(0)] == used
    assert [row.amount for row in store.energy.jobs(0)] == used
    assert [row.amount for row in store.energy.units(0, JOB, 9)] == used


def test_what_volunteers_told_of_energy_is_found_again(version: int, store: SqliteStore) -> None:
    told = [(20, True)] if version >= 11 else []
    assert store.spent(JOB) == (told, int(version >= 4))


def test_what_is_new_can_be_kept_in_a_migrated_store(store: SqliteStore) -> None:
    assert store._database.rows("PRAGMA user_version") == [(len(schema.MIGRATIONS),)]
    store.apply([SaveMembers(BOB[0] >> 4, PAGE), SaveAcceptance(KEY, BOB, acceptance(BOB))])
    assert store.members() == [PAGE]
    assert acceptance(BOB) in store.acceptances()
    store.apply([DropAcceptance(KEY, BOB)])
    assert acceptance(BOB) not in store.acceptances()
    store.energy.add(20001, [Entry("units", "meter", Amount(energy_uj=7), JOB, 3)])
    assert [row.amount.energy_uj for row in store.energy.units(20001, JOB, 9)] == [7]


def test_a_newer_version_is_refused_with_a_sentence_and_left_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "node.sqlite"
    written_by(len(schema.MIGRATIONS), path)
    newer = len(schema.MIGRATIONS) + 1
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"PRAGMA user_version = {newer}")
    with pytest.raises(P2pfleetError, match="newer p2pfleet") as caught:
        SqliteStore.open(path)
    assert caught.value.code == ExitCode.DAMAGED
    assert "upgrade" in caught.value.advice
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (newer,)
        assert connection.execute("SELECT count(*) FROM frames").fetchone() == (4,)


@pytest.mark.parametrize(("caught_ms", "catches"), [(0, 0), (5, 1)])
def test_a_catch_by_release_0_5_0_counts_once(tmp_path, caught_ms, catches):
    written_by(18, path := tmp_path / "node.sqlite")
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE records SET contradicted = 2, caught_ms = ?", (caught_ms,))
    with closing(SqliteStore.open(path)) as store:
        assert {row.catches for row in store.records()} == {catches}


def test_a_migrated_store_keeps_own_checks_and_the_time_of_a_catch(store):
    row = RecordRow("any", CAROL, Record(5, 1, 3_000, own=2), 1_800_000_000_000, catches=3)
    store.apply([SaveRecords((row,))])
    assert row in store.records()
