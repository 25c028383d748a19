"""Test a job's summary: its contributors, their disagreements, and its progress over time."""

from __future__ import annotations

import itertools
from typing import cast

import msgspec

from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.evidence.summary import POINTS_MAX, account_at, course_of
from p2pfleet.ports.store import Store, StoredJob
from tests.spec.folders import ALICE, BAD, BOB, CAROL, CLOSE, GOOD, MALLORY, Folder


def account(made: Folder, moved=()) -> dict[str, object]:
    class _Store:
        units, job_frames, unit_times = made.units, made.job_frames, made.unit_times
        moves = staticmethod(lambda job: moved)

        @staticmethod
        def job(job: JobId) -> StoredJob | None:
            return StoredJob(job, made.sealed, True, "active", None) if job == made.job else None

    found = account_at(cast("Store", _Store()), made.job)
    assert found is not None
    assert account_at(cast("Store", _Store()), JobId(bytes(32))) is None
    return msgspec.to_builtins(found, str_keys=True)


def test_votes_count_for_who_gave_the_certified_answer_and_the_others_are_told() -> None:
    made = Folder()
    made.settle(0, (ALICE, BOB))
    votes = made.booth.vote([ALICE, BOB, CAROL], 1, GOOD)
    made.certify(1, votes, made.booth.vote([MALLORY], 1, BAD))
    made.booth.vote([MALLORY], 2, BAD)
    found = account(made)
    assert found["replicas"] == {"2": 1, "4": 1}
    assert list(cast("tuple[object, ...]", found["shares"])) == [
        {"peer": peer_text(peer), "votes": votes, "against": against, "unjudged": 0}
        for peer, votes, against in sorted(
            ((ALICE, 2, 0), (BOB, 2, 0), (CAROL, 1, 0), (MALLORY, 0, 1)),
            key=lambda row: (-row[1], row[0]),
        )
    ]
    assert found["disputed"] == 1
    assert found["disputes"] == (
        {"unit": 1, "state": "settled", "answers": 2, "votes": 3, "against": (peer_text(MALLORY),),
         "by_word": False},
    )  # fmt: skip
    executed = cast("dict[str, int]", found["executed"])
    assert executed[peer_text(MALLORY)] == 2, "what counts nowhere was executed all the same"
    assert cast("dict[str, int]", found["course"])["executions"] == 7
    kinds = ("audited", "differed")  # other bytes may be the same answer
    assert [account(made, [ReputationUpdate(1, MALLORY, k)])["disputed"] for k in kinds] == [0, 1]


def test_an_endorsement_is_no_other_answer_and_the_publishers_word_decides() -> None:
    made = Folder(comparison=Tolerance())
    (first,) = made.booth.vote([ALICE], 0, GOOD)
    (own,) = made.booth.vote([BOB], 0, CLOSE, attempt=1)
    made.certify(0, (first, made.booth.endorse(BOB, 0, own, digest_of(GOOD))))
    made.certify(1, (), made.booth.vote([MALLORY], 1, BAD), made.word(1))
    found = account(made, [ReputationUpdate(1, MALLORY, "failed audit")])
    assert found["replicas"] == {"1": 1, "2": 1}
    (dispute,) = cast("tuple[dict[str, object]]", found["disputes"])
    assert (dispute["unit"], dispute["votes"], dispute["by_word"]) == (1, 0, True)


def test_a_course_has_its_milestones_and_a_bounded_number_of_points() -> None:
    assert course_of(1_000, None, [(None, None)], 0) == {
        "published_ms": 1_000, "first_certified_ms": None, "last_over_ms": None, "closed_ms": None,
        "executions": 0, "progress": [],
    }  # fmt: skip
    few = course_of(1_000, 9_000, [(3_000, 4_000), (2_000, 4_000), (None, 5_000)], 5)
    assert (few["first_certified_ms"], few["last_over_ms"]) == (2_000, 5_000)
    assert few["progress"] == [[2_000, 1, 0], [3_000, 2, 0], [4_000, 2, 2], [5_000, 2, 3]]
    many = course_of(0, None, [(at, at + 7) for at in range(0, 99_999, 3)], 0)["progress"]
    assert len(many) == POINTS_MAX
    assert many[-1][1:] == [33_333, 33_333]
    assert all(one <= two for one, two in itertools.pairwise(many))
