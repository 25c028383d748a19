"""Test those limits on the state kept for strangers that no other test of the core covers."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Ignore
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.rules import sortition
from p2pfleet.core.state.job import job, participants
from p2pfleet.core.state.job.frames import AUTHORS_MAX, LIVES_FREE, FrameLog
from p2pfleet.core.state.node import job_registry
from p2pfleet.core.state.node.handlers import frames, trust
from p2pfleet.core.state.peers import membership
from p2pfleet.core.state.peers.ban_lists import REFUSED_MAX
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, only, working
from tests.core.samples import (
    BOB,
    CAROL,
    GOOD,
    MALLORY,
    PAULA,
    SAMPLE,
    WALL_MS,
    Voter,
    manifest,
    peer,
    received,
    record,
    seal,
    snapshot,
    unseal,
)
from tests.support.core.votes import two_answers


def test_jobs_of_a_publisher_that_is_refused_end_here_and_others_go_on() -> None:
    bench, mine = working()
    bad = unseal(seal(manifest(publisher=MALLORY, name="bad")))
    bench.tell(ev.ManifestReceived(BOB, bad))
    assert bad.job in bench.node.jobs
    told = bench.tell(ev.PeerRefused(MALLORY, 1_000))
    assert [effect.job for effect in only(ef.ForgetJob, told)] == [bad.job]
    assert list(bench.node.jobs) == [mine.job]
    another = unseal(seal(manifest(publisher=MALLORY, name="another")))
    (report,) = bench.tell(ev.ManifestReceived(BOB, another))
    assert isinstance(report.verdict, Ignore)
    bench.wait(1_001)
    bench.tell(ev.ManifestReceived(BOB, another))
    assert another.job in bench.node.jobs
    # What ended does not begin again.
    bench.tell(ev.ManifestReceived(BOB, bad))
    assert bad.job not in bench.node.jobs


def test_a_lifted_ban_lets_new_jobs_in_and_a_node_never_refuses_itself() -> None:
    bench, _ = working()
    bench.tell(ev.PeerRefused(MALLORY, 10**9))
    bench.tell(ev.PeerRefused(MALLORY, 0))
    bench.tell(ev.ManifestReceived(BOB, unseal(seal(manifest(publisher=MALLORY)))))
    assert len(bench.node.jobs) == 2
    bench.tell(ev.PeerRefused(bench.node.me, 10**9))
    assert bench.node.ban_lists.refused == {}
    for number in range(REFUSED_MAX + 5):
        bench.tell(ev.PeerRefused(peer(f"refused {number}"), 10**9))
    assert len(bench.node.ban_lists.refused) == REFUSED_MAX


def test_proofs_against_keys_that_nobody_knows_are_few_and_small(monkeypatch) -> None:
    monkeypatch.setattr(trust, "STRANGERS_PROVED_MAX", 3)
    bench = Bench()
    bench.meet(BOB, CAROL)
    proved = 0
    for number in range(6):
        _, one, two = two_answers(Voter(peer(f"made {number}"), SAMPLE.job))
        told = bench.tell(ev.ProofReceived(BOB, one, two))
        proved += len(only(ef.SaveProof, told))
    assert proved == 3
    _, one, two = two_answers(Voter(CAROL, SAMPLE.job))
    assert only(ef.SaveProof, bench.tell(ev.ProofReceived(BOB, one, two)))
    monkeypatch.setattr(trust, "STRANGERS_PROVED_MAX", 1_000)
    monkeypatch.setattr(trust, "STRANGERS_PROOF_BYTES", 10)
    _, one, two = two_answers(Voter(peer("long"), SAMPLE.job))
    (report,) = bench.tell(ev.ProofReceived(BOB, one, two))
    assert isinstance(report.verdict, Ignore)


def test_the_trust_snapshots_of_a_job_take_a_bounded_room(monkeypatch) -> None:
    bench, known = working()
    mine = bench.node.jobs[known.job]
    pages = [snapshot({peer(f"{page} {n}"): 1 for n in range(768)}) for page in range(3)]
    monkeypatch.setattr(job, "SNAPSHOT_BYTES_MAX", 2 * len(pages[0].sealed.body))
    assert [mine.weigh(page) for page in (pages[0], *pages)] == [True, False, True, False]
    for number in range(2, 2_000):  # later ones replace them, however many there are
        told = trust.weigh(bench.node, mine, snapshot({BOB: 1}, number=number), bench.now)
        assert (told[0].replaces, len(mine.snapshots)) == (True, 1)


def test_records_and_memories_of_jobs_are_bounded_in_number(monkeypatch) -> None:
    monkeypatch.setattr(membership, "RECORDS_MAX", 5)
    bench = Bench()
    for number in range(9):
        who = peer(f"stranger {number}")
        bench.tell(ev.PeerConnected(who))
        bench.tell(ev.HelloReceived(who, record(who)))
        bench.tell(ev.PeerDisconnected(who))
    assert len(bench.node.membership.records) == 5
    monkeypatch.setattr(job_registry, "ENDED_MAX", 2)
    monkeypatch.setattr(job_registry, "TOMBSTONES_MAX", 3)
    for number in range(6):
        bad = unseal(seal(manifest(publisher=MALLORY, name=f"bad {number}")))
        bench.tell(ev.ManifestReceived(BOB, bad))
        bench.tell(ev.PeerRefused(MALLORY, 1))
        bench.wait(2)
    assert (len(bench.node.ended), len(bench.node.registry.tombstones)) == (2, 3)


def test_a_few_publishers_cannot_fill_the_table_of_jobs_for_all_others(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 5)
    monkeypatch.setattr(job_registry, "JOBS_A_PUBLISHER", 3)
    bench, mine = working()

    def hear(who: str, number: int) -> JobId:
        other = unseal(seal(manifest(publisher=peer(who), name=f"{who} {number}")))
        bench.tell(ev.ManifestReceived(BOB, other))
        return JobId(other.job)

    flood = [hear("one", number) for number in range(3)] + [hear("two", 0)]
    assert list(bench.node.jobs) == [mine.job, *flood]
    assert hear("one", 3) not in bench.node.jobs, "it has as many as one may"
    late = hear("late", 0)
    assert list(bench.node.jobs) == [mine.job, *flood[:2], flood[3], late]
    assert not bench.node.registry.knows(flood[2]), "it may come again when there is room"
    assert hear("two", 1) not in bench.node.jobs, "it would have as many as any"


def test_a_job_lists_so_many_participants() -> None:
    bench, known = working()
    for number in range(participants.PARTICIPANTS_MAX + 5):
        bench.node.jobs[known.job].participants.join(peer(f"participant {number}"))
    assert len(bench.node.jobs[known.job].participants.peers) == participants.PARTICIPANTS_MAX


def test_the_largest_job_is_left_when_frames_take_too_much_memory(monkeypatch) -> None:
    monkeypatch.setattr(frames, "STEP_BYTES", 1_000)
    monkeypatch.setattr(frames, "ROOM_BYTES", 10_000)
    bench, known = working()
    bench.meet(MALLORY)
    other = unseal(seal(manifest(publisher=PAULA, name="another")))
    bench.tell(ev.ManifestReceived(BOB, other))
    crowd = Voter(MALLORY, known.job)
    for attempt in range(8):
        bench.tell(ev.FrameReceived(MALLORY, crowd.commits({0: GOOD, 1: GOOD, 2: GOOD}, attempt)))
    assert list(bench.node.jobs) == [other.job]
    assert "memory" in bench.node.ended[known.job].reason


def test_what_was_worked_out_for_a_job_is_forgotten_with_it() -> None:
    bench, known = working()
    bench.node.jobs[known.job].settlement.eligible_at(0, BOB, bench.now)
    assert sortition.eligible_after_ms.cache_info().currsize > 0
    closure = seal(ms.Closure(known.manifest.network, known.job, PAULA, True, WALL_MS))
    bench.tell(received(PAULA, closure))
    assert known.job not in bench.node.jobs
    assert sortition.eligible_after_ms.cache_info().currsize == 0


def test_a_log_takes_frames_of_so_many_authors() -> None:
    known = JobId(sha256(b"job"))
    log = FrameLog(known)
    refused = 0
    for number in range(AUTHORS_MAX + 3):
        frame = Voter(peer(f"author {number}"), known).says(ms.Claim((0,)))
        refused += log.admit(frame, 10) == "too many authors"
    assert refused == 3


def test_one_key_that_begins_anew_all_the_time_leaves_room_for_others() -> None:
    known = JobId(sha256(b"job"))
    log = FrameLog(known)
    for life in range(AUTHORS_MAX):
        log.admit(Voter(MALLORY, known, incarnation=life).says(ms.Claim((0,))), 100)
    assert len(log.next) == LIVES_FREE
    assert log.admit(Voter(BOB, known).says(ms.Claim((0,))), 100) is None
