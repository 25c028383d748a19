"""Test the pacing of frames: rare entries are sent at once, and frequent ones in batches."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.state.job.outbox import BURST_MS, FLUSH_MS, MESSAGE_MS
from p2pfleet.core.wire.messages import Deliver, Frame, Release
from tests.core.bench import Bench, commits, execute, only, working
from tests.core.samples import PAULA, manifest, peer, seal, unseal

PEERS = 20
SECONDS = 20


def frames(told: list[object]) -> list[Frame]:
    return [sign.body for sign in only(ef.Sign, told) if isinstance(sign.body, Frame)]


def volunteering(peers: int) -> Bench:
    """A volunteer in a job that so many others take part in, with the first second behind it."""
    bench = Bench()
    bench.meet(PAULA, *(peer(f"mate {number}") for number in range(peers - 1)))
    body = unseal(seal(manifest(units=10, lease_ms=30_000)))
    bench.tell(ev.ManifestReceived(PAULA, body))
    bench.tell(ev.JobOpened(body.job))
    (job,) = bench.node.jobs.values()
    for other in bench.node.membership.present():
        job.participants.join(other)
    bench.wait(5_000)
    return bench


def test_a_single_word_leaves_at_once_however_many_hear_it() -> None:
    bench = volunteering(PEERS)
    (job,) = bench.node.jobs.values()
    job.write([Release((0,))], bench.now)
    assert len(frames(bench.wait(FLUSH_MS))) == 1


@pytest.mark.parametrize(("unit_ms", "wait_ms"), [(500, 50), (4_000, 200), (600_000, 1_000)])
def test_entries_wait_for_each_other_for_a_twentieth_of_a_unit(unit_ms, wait_ms) -> None:
    bench = volunteering(2)
    (job,) = bench.node.jobs.values()
    job.volunteer.mean_ms = unit_ms
    job.volunteer.rescan_at, job.outbox.flush_at, job.outbox.entries = bench.now + 10_000, None, {}
    job.write([Release((0,))], bench.now)
    assert frames(bench.wait(wait_ms - 1)) == []
    job.write([Release((1,))], bench.now)
    assert [frame.entries for frame in frames(bench.wait(1))] == [(Release((0,)), Release((1,)))]


def test_a_volunteer_that_has_run_out_of_units_does_not_hold_back_its_last_entries() -> None:
    bench, job = working(units=1)
    bench.wait(1_000)
    execute(bench, job, 0, wall_ms=4_000)
    assert commits(bench.wait(5)) == [(0, 0)]


def test_who_writes_all_the_time_writes_fuller_frames_and_loses_no_word() -> None:
    bench = volunteering(PEERS)
    (job,) = bench.node.jobs.values()
    told = []
    words = SECONDS * 1000 // FLUSH_MS
    for number in range(words):
        job.write([Release((number % 10,))], bench.now)
        told += bench.wait(FLUSH_MS)
    told += bench.wait(2 * BURST_MS)
    said = frames(told)
    assert sum(isinstance(word, Release) for frame in said for word in frame.entries) == words
    messages = sum(len(send.peers) for send in only(ef.Send, told) if type(send.message) is Deliver)
    assert messages == len(said) * PEERS
    room = (SECONDS * 1000 + 3 * BURST_MS) // MESSAGE_MS + PEERS
    assert room / 2 < messages <= room


def test_few_peers_are_told_as_often_as_before() -> None:
    bench = volunteering(2)
    (job,) = bench.node.jobs.values()
    told = []
    for number in range(100):
        job.write([Release((number % 10,))], bench.now)
        told += bench.wait(FLUSH_MS)
    assert len(frames(told)) == 100
