"""Jobs of absent publishers keep their results, but do not lock out other jobs."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, Millis, PeerId, cid_from_sha256
from p2pfleet.core.state.node import job_registry
from p2pfleet.core.state.node.handlers import frames
from p2pfleet.core.state.node.handlers.abandoned import FULL_PAUSE_MS
from p2pfleet.core.state.node.handlers.models import RETRY_MS
from tests.core.bench import Bench, only
from tests.core.samples import BOB, CAROL, DAVE, GOOD, PAULA, WALL_MS, digest
from tests.support.core.crowd import HOUR_MS, announce, close, full, work


def offer(bench: Bench, publisher: PeerId, name: str = "job") -> JobId:
    return announce(bench, publisher, name, expires_ms=WALL_MS + 336 * HOUR_MS)


def later(hours: int = 48) -> tuple[Bench, JobId, JobId, JobId]:
    """Return a volunteer, two finished jobs whose publishers left ``hours`` ago, and a live one."""
    bench = Bench()
    bench.meet(BOB, PAULA)
    old = [offer(bench, one) for one in (CAROL, DAVE)]
    for job in old:
        for unit in range(10):
            bench.node.jobs[job].settlement.restore(unit, "failed", None, "input: none")
        work(bench, job)
    bench.now = Millis(bench.now + hours * HOUR_MS)
    bench.tell(ev.Tick())
    return bench, *old, work(bench, offer(bench, PAULA))


def test_models_go_first_and_then_only_the_results_beyond_half_of_the_quota() -> None:
    bench, first, second, live = later()
    for _ in range(2):
        full(bench, live, {first: 0.5, second: 0.5})
    assert {(one.job, one.keep) for one in only(ef.ShutJob, bench.effects)} == {
        (first, True),
        (second, True),
    }
    assert only(ef.OpenJob, bench.wait(3 * RETRY_MS)) == []
    full(bench, live, {first: 0.4, second: 0.4})
    assert list(bench.node.jobs) == [second, live]
    assert offer(bench, CAROL) not in bench.node.jobs
    bench.tell(ev.ClockSet(WALL_MS - bench.now))  # the time of the samples' peer records
    assert [one.job for one in only(ef.OpenJob, bench.meet(CAROL, DAVE))] == [second]
    assert offer(bench, CAROL) in bench.node.jobs


@pytest.mark.parametrize(("hours", "share"), [(48, 0.25), (23, 0.5)])
def test_otherwise_the_live_job_pauses_and_names_the_quota(hours: int, share: float) -> None:
    bench, first, second, live = later(hours)
    assert full(bench, live, {first: share, second: share}) == []
    job = bench.node.jobs[live]
    for unit in list(job.volunteer.held):
        bench.tell(ev.UnitUnavailable(live, unit, "no room"))
    assert "disk_mb" in job.reason
    assert only(ef.Execute, bench.wait(FULL_PAUSE_MS - 1)) == []
    assert only(ef.Execute, bench.wait(2_000))


def test_their_inputs_make_room_for_a_publisher_that_detaches() -> None:
    bench, first, second, live = later()
    pack, quota = digest("pack"), bench.node.custody_bytes
    for job in (first, second):
        assert bench.tell(ev.PublisherLeaving(live, PAULA)) == []
        custody = bench.node.jobs[job].custody
        custody.table.inputs[pack] = quota // 2 - 1
        custody.copies.mine, custody.copies.used = {pack: quota // 2 - 1, GOOD: 1}, quota // 2
    told = bench.tell(ev.PublisherLeaving(live, PAULA))
    assert ef.ShutJob(first, True, (cid_from_sha256(pack),)) in told
    assert bench.node.jobs[first].custody.copies.mine == {GOOD: 1}
    assert bench.node.kept_bytes == quota // 2 + 1


def test_their_frames_make_room_before_a_live_job_is_refused(monkeypatch) -> None:
    bench, first, second, live = later()
    shares = {first: 0.3, second: 0.3, live: 0.45}
    for job in bench.node.jobs.values():
        job.log(0)
    monkeypatch.setattr(frames, "room_taken", lambda job: int(shares[job.id] * frames.ROOM_BYTES))
    frames.make_room(bench.node, bench.now)
    assert list(bench.node.jobs) == [second, live]


def test_they_give_their_place_in_a_full_table(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 2)
    bench, _, _, live = later()
    assert live in bench.node.jobs


def test_a_keeper_that_returns_ends_the_back_off() -> None:
    bench = Bench()
    bench.meet(BOB)
    job = work(bench, offer(bench, PAULA))
    bench.node.jobs[job].custody.table.custodians[CAROL] = True
    for _ in range(300):
        for unit in list(bench.volunteer().held):
            bench.tell(ev.UnitUnavailable(job, unit, "nobody has it"))
        bench.wait(1_000)
    assert only(ef.Execute, bench.meet(DAVE) + bench.wait(30_000)) == []
    assert only(ef.Execute, bench.meet(CAROL) + bench.wait(2_000))


def test_a_full_table_of_tombstones_seldom_starts_an_incarnation(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "TOMBSTONES_MAX", 64)
    bench, incarnations = Bench(), set()
    bench.meet(BOB, PAULA)
    for number in range(80):
        close(bench, work(bench, offer(bench, PAULA, str(number))))
        incarnations.add(bench.node.incarnation)
    assert len(incarnations) == 3


def test_an_old_job_is_not_abandoned_while_its_publisher_is_here() -> None:
    bench, first, _, live = later()
    bench.node.jobs[first].note_presence(lambda peer: True, bench.now)
    assert full(bench, live, {first: 0.9}) == []
