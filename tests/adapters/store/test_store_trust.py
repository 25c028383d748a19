"""Test that the store restores reputation data: moves, records, proofs, seeds and snapshots."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.effects import (
    CloseJob,
    ForgetJob,
    RecordRow,
    ReputationUpdate,
    SaveAudits,
    SaveProof,
    SaveRecords,
    SaveReputationUpdates,
    SaveSeed,
    SaveSnapshot,
    SaveUnits,
    UnitRow,
)
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.record import Record
from p2pfleet.ports.store import Store
from p2pfleet.runtime.reputation_history import last_changes
from tests.adapters.store.stored_values import (
    ALICE,
    BOB,
    CAROL,
    JOB,
    closure,
    frame,
    own_seed,
    save_frame,
    save_job,
    snapshot,
)
from tests.support.node.store import again

OTHER = save_job(1).job


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    opened = SqliteStore.open(path)
    opened.apply([save_job(own=True), save_job(1, own=True)])
    yield opened
    opened.close()


def moves(*rows: ReputationUpdate, job: JobId = JOB) -> SaveReputationUpdates:
    return SaveReputationUpdates(job, rows)


def test_moves_come_back_in_the_order_in_which_they_were_first_saved(
    store: Store, path: Path
) -> None:
    store.apply(
        [moves(ReputationUpdate(9, BOB, "matched"), ReputationUpdate(1, CAROL, "confirmed"))]
    )
    store.apply(
        [
            moves(ReputationUpdate(5, BOB, "audited"), job=OTHER),
            moves(ReputationUpdate(0, BOB, "ringer")),
        ]
    )

    store = again(store, path)

    assert store.moves(JOB) == [
        ReputationUpdate(9, BOB, "matched"),
        ReputationUpdate(1, CAROL, "confirmed"),
        ReputationUpdate(0, BOB, "ringer"),
    ]
    assert store.moves(OTHER) == [ReputationUpdate(5, BOB, "audited")]
    assert store.moves(save_job(2).job) == []


def test_a_move_that_is_replaced_keeps_its_place(store: Store, path: Path) -> None:
    store.apply([moves(ReputationUpdate(1, BOB, "matched"), ReputationUpdate(2, BOB, "matched"))])
    store.apply(
        [moves(ReputationUpdate(1, BOB, "failed audit"), ReputationUpdate(1, BOB, "contradicted"))]
    )
    store.apply([moves(ReputationUpdate(1, CAROL, "confirmed"))])

    assert again(store, path).moves(JOB) == [
        ReputationUpdate(1, BOB, "contradicted"),
        ReputationUpdate(2, BOB, "matched"),
        ReputationUpdate(1, CAROL, "confirmed"),
    ]


def test_a_move_without_a_kind_is_taken_back_and_comes_last_if_made_again(
    store: Store, path: Path
) -> None:
    store.apply(
        [
            moves(
                ReputationUpdate(1, BOB, "matched"),
                ReputationUpdate(2, BOB, "matched"),
                ReputationUpdate(3, BOB, "matched"),
            )
        ]
    )
    store.apply(
        [
            moves(
                ReputationUpdate(1, BOB, ""),
                ReputationUpdate(3, BOB, ""),
                ReputationUpdate(9, CAROL, ""),
            )
        ]
    )
    assert store.moves(JOB) == [ReputationUpdate(2, BOB, "matched")]

    store.apply(
        [
            moves(
                ReputationUpdate(2, BOB, ""),
                ReputationUpdate(3, BOB, "audited"),
                ReputationUpdate(2, BOB, "confirmed"),
            )
        ]
    )

    assert again(store, path).moves(JOB) == [
        ReputationUpdate(3, BOB, "audited"),
        ReputationUpdate(2, BOB, "confirmed"),
    ]


def test_a_move_taken_back_in_the_transaction_that_made_it_never_was(store: Store) -> None:
    store.apply([moves(ReputationUpdate(1, BOB, "matched")), moves(ReputationUpdate(1, BOB, ""))])

    assert store.moves(JOB) == store.story(BOB) == []


def test_the_last_audit_counts_of_a_job_are_known_after_a_restart(store: Store, path: Path) -> None:
    tally = AuditTally(executed=9, wrong=2, near=1, findings=1, covered=70, level=1)
    store.apply([SaveAudits(JOB, AuditTally(executed=1)), SaveAudits(JOB, tally)])

    store = again(store, path)
    assert {each.job: each.audits for each in store.jobs()} == {JOB: tally, OTHER: AuditTally()}


def test_the_story_of_a_peer_tells_its_moves_over_all_jobs_in_order(
    store: Store, path: Path
) -> None:
    store.apply(
        [moves(ReputationUpdate(7, BOB, "matched"), ReputationUpdate(7, CAROL, "contradicted"))]
    )
    store.apply([moves(ReputationUpdate(3, BOB, "ringer"), job=OTHER)])
    store.apply(
        [
            moves(ReputationUpdate(1, BOB, "audited")),
            moves(ReputationUpdate(7, BOB, "failed audit")),
        ]
    )
    store.apply([CloseJob(JOB, "completed", closure(JOB, True)), ForgetJob(JOB)])

    story = again(store, path).story(BOB)

    assert [line[:3] for line in story] == [
        (JOB, 7, "failed audit"),
        (OTHER, 3, "ringer"),
        (JOB, 1, "audited"),
    ]
    places = [line[3] for line in story]
    assert places == sorted(set(places))
    assert store.story(ALICE) == []


def test_the_last_changes_keep_an_old_catch_and_skip_what_changed_nothing(store: Store) -> None:
    kinds = ["failed audit", "failed ringer", *["matched"] * 5, "audited", "differed"]
    store.apply([moves(*(ReputationUpdate(unit, BOB, kind) for unit, kind in enumerate(kinds)))])
    store.apply([moves(ReputationUpdate(9, CAROL, "failed audit"))])

    assert [line[1] for line in last_changes(store, BOB, caught=True)] == [1, 5, 6, 7]
    assert [line[1] for line in last_changes(store, CAROL, caught=True)] == [9]


def test_a_record_replaces_the_earlier_one_of_its_class_and_peer(store: Store, path: Path) -> None:
    first = RecordRow("vision", BOB, Record(1, 2, 3, 4))
    others = (RecordRow("vision", CAROL, Record(5)), RecordRow("any", BOB, Record(0, 0, 999)))
    then = RecordRow("vision", BOB, Record(10, 20, 30_000, 0))
    store.apply([SaveRecords((first, *others))])
    store.apply([SaveRecords((then,))])

    assert again(store, path).records() == sorted(
        [then, *others], key=lambda row: (row.model_class, row.peer)
    )


def test_of_one_record_twice_in_a_transaction_the_last_one_counts(store: Store) -> None:
    rows = tuple(RecordRow("any", BOB, Record(agreed)) for agreed in range(3))

    store.apply([SaveRecords(rows[:2]), SaveRecords(rows[2:])])

    assert store.records() == [rows[2]]


def test_of_each_peer_the_first_proof_is_kept(store: Store, path: Path) -> None:
    one = SaveProof(CAROL, frame(0, author=CAROL), frame(1, author=CAROL))
    two = SaveProof(BOB, frame(0), frame(1))
    store.apply([one, two])
    store.apply([SaveProof(BOB, frame(2), frame(3))])

    assert again(store, path).proofs() == sorted(
        [(each.peer, each.first, each.second) for each in (one, two)], key=lambda proof: proof[0]
    )


def test_a_proof_needs_no_job_that_is_known_here(store: Store) -> None:
    strange = [frame(number, job=save_job(9).job) for number in range(2)]

    store.apply([SaveProof(BOB, strange[0], strange[1])])

    assert store.proofs() == [(BOB, strange[0], strange[1])]


def test_seeds_come_back_in_the_order_in_which_they_were_saved(store: Store, path: Path) -> None:
    store.apply([SaveSeed(JOB, own_seed(2)), SaveSeed(JOB, own_seed(1, count=256))])
    store.apply([SaveSeed(OTHER, own_seed(3)), SaveSeed(JOB, own_seed(2, count=1))])

    store = again(store, path)

    assert store.seeds(JOB) == [own_seed(2), own_seed(1, count=256)]
    assert store.seeds(OTHER) == [own_seed(3)]


def test_snapshots_of_a_job_come_back_each_once_and_in_their_order(
    store: Store, path: Path
) -> None:
    store.apply([SaveSnapshot(JOB, snapshot(2)), SaveSnapshot(OTHER, snapshot(2))])
    store.apply([SaveSnapshot(JOB, snapshot(1)), SaveSnapshot(JOB, snapshot(2))])

    store = again(store, path)

    assert store.snapshots(JOB) == [snapshot(2), snapshot(1)]
    store.apply([SaveSnapshot(JOB, snapshot(3), replaces=True), SaveSnapshot(JOB, snapshot(4))])
    assert store.snapshots(JOB) == [snapshot(3), snapshot(4)]
    assert store.snapshots(OTHER) == [snapshot(2)]


def test_a_forgotten_job_loses_seeds_and_snapshots_and_keeps_its_moves(
    store: Store, path: Path
) -> None:
    record = RecordRow("any", BOB, Record(1))
    for job in (JOB, OTHER):
        store.apply(
            [
                save_frame(0, job),
                SaveUnits(job, (UnitRow(1, "settled", b"c"),)),
                SaveSeed(job, own_seed(1)),
                SaveSnapshot(job, snapshot(1)),
                moves(ReputationUpdate(1, BOB, "matched"), job=job),
            ]
        )
    store.apply([SaveRecords((record,)), SaveProof(BOB, frame(0), frame(1))])

    store.apply([ForgetJob(JOB)])

    store = again(store, path)
    assert (store.job_frames(JOB), store.units(JOB)) == ([], [])
    assert (store.seeds(JOB), store.snapshots(JOB)) == ([], [])
    assert store.moves(JOB) == [ReputationUpdate(1, BOB, "matched")]
    assert store.records() == [record]
    assert store.proofs() == [(BOB, frame(0), frame(1))]
    assert (store.seeds(OTHER), store.snapshots(OTHER)) == ([own_seed(1)], [snapshot(1)])
    assert len(store.job_frames(OTHER)) == len(store.units(OTHER)) == 1


def fill(store: Store) -> None:
    store.apply(
        [
            SaveReputationUpdates(JOB, (ReputationUpdate(1, BOB, "audited"),)),
            SaveRecords((RecordRow("any", BOB, Record(1, 2, 3, 4)),)),
            SaveProof(BOB, frame(0), frame(1)),
            SaveSeed(JOB, own_seed(1)),
            SaveSnapshot(JOB, snapshot(1)),
        ]
    )


def read_trust(store: Store) -> tuple[object, ...]:
    """Everything that the damages below are about."""
    return (
        store.records(),
        store.moves(JOB),
        store.story(BOB),
        store.proofs(),
        store.seeds(JOB),
        store.snapshots(JOB),
    )


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE moves SET kind = 'applauded'",
        "UPDATE moves SET kind = ''",
        "UPDATE moves SET kind = x'00ff'",
        "UPDATE moves SET kind = CAST(x'00ff' AS TEXT)",
        "UPDATE moves SET unit = -1",
        "UPDATE moves SET unit = 'one'",
        "UPDATE records SET agreed = -1",
        "UPDATE records SET milli = 0.5",
        "UPDATE records SET model_class = x'ff'",
        "UPDATE peers SET peer = x'00'",
        "UPDATE proofs SET first = x'c1'",
        "UPDATE proofs SET second = 'text'",
        "UPDATE seeds SET data = x'c1'",
        "UPDATE seeds SET data = x'92c4010090'",
        "UPDATE seeds SET seed_hash = zeroblob(32)",
        "UPDATE snapshots SET sealed = zeroblob(10)",
    ],
)
def test_a_damaged_line_of_what_trust_rests_on_is_a_sentence(store: Store, damage: str) -> None:
    fill(store)
    assert all(read_trust(store))
    assert isinstance(store, SqliteStore)
    store._database._writer.execute(damage)

    with pytest.raises(P2pfleetError, match="damaged") as caught:
        read_trust(store)

    assert caught.value.code == ExitCode.DAMAGED
    assert "Move it away" in caught.value.advice
