"""Jobs of absent publishers keep their results, but do not lock out other jobs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import JobId, Millis, PeerId, cid_from_sha256
from p2pfleet.core.state.node import job_registry
from p2pfleet.core.state.node.handlers import frames
from p2pfleet.core.state.node.handlers.abandoned import FULL_PAUSE_MS
from p2pfleet.core.state.node.handlers.jobs import free_votes
from p2pfleet.core.state.node.handlers.models import RETRY_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import Bench, only, restarted
from tests.core.samples import (
    BOB,
    CAROL,
    CONSENT,
    DAVE,
    GOOD,
    OUTPUT_BYTES,
    OWNER,
    PAULA,
    WALL_MS,
    Poll,
    digest,
    frame,
)
from tests.support.core.crowd import HOUR_MS, announce, close, full, work
from tests.support.core.hosts import HOST, OTHER, described, greet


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
    assert "disk_mb" in idle_reason(bench.node)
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


def with_a_result() -> tuple[Bench, JobId]:
    """Return a volunteer of a project that has computed the only unit of an absent publisher."""
    project = described(HOST, publishers=(PAULA, CAROL))
    bench = Bench(consent=replace(CONSENT, owner=OWNER, description=project))
    bench.meet(BOB, PAULA)
    greet(bench, HOST)
    job = work(bench, announce(bench, CAROL, units=1, expires_ms=WALL_MS + 336 * HOUR_MS))
    bench.wait(6_000)
    bench.tell(ev.UnitExecuted(job, 0, GOOD, OUTPUT_BYTES, 100))
    bench.wait(10_000)
    return bench, job


def fill(bench: Bench, old: JobId) -> JobId:
    """Let two days pass, and a new job find the quota full of the ``old`` one, again and again."""
    bench.tell(ev.Tick())
    bench.now = Millis(bench.now + 48 * HOUR_MS)
    bench.tell(ev.Tick())
    live = work(bench, offer(bench, PAULA))
    for _ in range(3):
        bench.wait(RETRY_MS)
        full(bench, live, {old: 0.99})
    return live


@pytest.mark.parametrize("archived", [False, True])
def test_a_volunteer_stops_working_before_it_deletes_the_last_copy_of_a_result(archived) -> None:
    bench, old = with_a_result()
    bench.hear(*Poll(old).closed({BOB: {0: GOOD}}))  # a volunteer's copy does not count
    if archived:
        free_votes(bench.node, bench.node.jobs[old], bench.now)
    live = fill(bench, old)
    assert old in bench.node.jobs
    assert all(one.keep for one in only(ef.ShutJob, bench.effects))
    for unit in list(bench.node.jobs[live].volunteer.held):
        bench.tell(ev.UnitUnavailable(live, unit, "no room"))
    assert "results that their publishers have not collected" in idle_reason(bench.node)
    assert only(ef.Execute, bench.wait(FULL_PAUSE_MS - 1)) == []

    close(bench, old)
    for one in only(ef.Execute, bench.wait(2_000)):
        bench.tell(ev.UnitExecuted(live, one.unit, GOOD, OUTPUT_BYTES, 100))
    assert bench.node.jobs[live].no_room == ""


@pytest.mark.parametrize("denied", [False, True])
def test_after_a_restart_only_the_result_of_a_denied_publisher_goes(denied: bool) -> None:
    bench, old = with_a_result()
    deny = (CAROL,) if denied else ()
    bench.node.consent.choice = Choice(allow=(PAULA,), deny=deny, subjects=("physics",))
    bench = restarted(bench)
    bench.meet(BOB, PAULA)
    job = bench.node.jobs[old]
    assert (job.volunteer, job.retired) == (None, None)
    job.away_since = bench.now
    fill(bench, old)
    assert (old in bench.node.jobs) != denied


def test_the_copy_of_another_volunteers_result_stays_too() -> None:
    bench, old = with_a_result()
    bench.hear(*Poll(old).closed({BOB: {0: OTHER}}), frame(HOST, ms.Keep((GOOD,)), job=old))
    bench.node.jobs[old].custody.copies.mine[OTHER] = OUTPUT_BYTES
    fill(bench, old)
    assert old in bench.node.jobs


@pytest.mark.parametrize(
    ("case", "stays"),
    [("kept", False), ("another", True), ("outvoted", False), ("finished", False),
     ("audited", False), ("denied", False)],
)  # fmt: skip
def test_a_result_may_go_once_a_host_or_the_publisher_has_it(case: str, stays: bool) -> None:
    bench, old = with_a_result()
    if case == "outvoted":
        bench.hear(*Poll(old).closed({BOB: {0: OTHER}, DAVE: {0: OTHER}}))
    if case == "finished":
        bench.tell(ev.HostStateReceived(HOST, ms.HostState(0, 1, (ms.HostedJob(old, 0),), None)))
    elif case == "audited":
        bench.hear(frame(CAROL, ms.Audit(0, GOOD), job=old))
    elif case == "denied":
        bench.tell(ev.ChoiceMade(Choice(deny=(CAROL,))))
    else:
        bench.hear(frame(HOST, ms.Keep((GOOD if case == "kept" else OTHER,)), job=old))
    fill(bench, old)
    assert (old in bench.node.jobs) == stays


@pytest.mark.parametrize("hosted", [False, True])
def test_a_full_table_costs_a_project_no_result(monkeypatch, hosted: bool) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 1)
    bench, old = with_a_result()
    if hosted:
        bench.hear(frame(HOST, ms.Keep((GOOD,)), job=old))
    bench.wait(120_000)
    new = offer(bench, PAULA)
    assert list(bench.node.jobs) == [new if hosted else old]
