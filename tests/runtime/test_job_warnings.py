"""The rules for a near expiry and for a silent volunteer."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.wire.messages import Claim
from p2pfleet.runtime.job_warnings import notice_ms, silent_volunteers
from tests.core.bench import Bench
from tests.core.samples import ALICE, GOOD, PAULA, Poll, manifest
from tests.support.core.hosts import HOST, meet, member

DAY_MS = 86_400_000
LEASE_MS = 30_000


@pytest.mark.parametrize(("life_d", "before_d"), [(30, 3), (14, 3), (4, 1), (1, 0.25)])
def test_an_expiry_is_near_for_three_days_or_the_last_quarter(life_d, before_d):
    terms = replace(manifest(), issued_ms=DAY_MS, expires_ms=(1 + life_d) * DAY_MS)
    assert terms.expires_ms - notice_ms(terms) == before_d * DAY_MS


class Watched:
    """A publisher's job in which Alice has just claimed unit 0."""

    def __init__(self, bench=None):
        self.bench = bench or Bench(PAULA, slots=0)
        if bench is None:
            self.bench.meet(ALICE)
        self.job = self.bench.publish(units=8, lease_ms=LEASE_MS)
        self.alice = Poll(self.job)[ALICE]
        self.bench.hear(self.alice.says(Claim((0,))))

    def silent(self):
        node = self.bench.node
        return silent_volunteers(node, node.jobs[self.job], self.bench.now)

    def renews(self, unit, for_s):
        """Let Alice renew a claim every 10 s; return the seconds after which she was silent."""
        found = []
        for step in range(10, for_s + 1, 10):
            self.bench.wait(10_000)
            self.bench.hear(self.alice.says(Claim((unit,))))
            found += [step] if self.silent() else []
        return found

    def answers(self, unit):
        self.bench.hear(self.alice.commits({unit: GOOD}), self.alice.says(Claim((unit + 1,))))


def test_a_frozen_volunteer_is_silent_once_its_claims_have_lapsed_and_until_it_answers():
    one = Watched()
    one.bench.wait(LEASE_MS - 1)
    assert one.silent() == []
    one.bench.wait(15_001)
    assert one.silent() == [{"peer": peer_text(ALICE), "units": 1, "seconds": 45}]
    one.answers(0)
    assert one.silent() == []


def test_a_hung_volunteer_that_renews_its_claims_is_silent_after_two_leases():
    one = Watched()
    one.bench.wait(2_000)
    one.answers(0)
    assert one.renews(1, 80) == [60, 70, 80]


def test_a_slow_volunteer_is_measured_by_its_own_pace():
    one = Watched()
    assert one.renews(0, 100) == []
    one.answers(0)
    assert one.renews(1, 110) == []


def test_a_volunteer_that_answers_in_another_job_is_not_silent():
    one = Watched()
    other = Poll(one.bench.publish(units=8, name="other", lease_ms=LEASE_MS))[ALICE]
    one.bench.hear(other.says(Claim((0,))))
    one.bench.wait(20_000)
    one.bench.hear(other.commits({0: GOOD}))
    one.bench.wait(20_000)
    assert one.silent() == []
    one.bench.wait(10_000)
    assert len(one.silent()) == 1


def test_nobody_is_silent_in_a_halted_job():
    one = Watched()
    one.bench.wait(LEASE_MS)
    one.bench.tell(ev.HaltRequested(one.job))
    assert one.silent() == []


def test_a_publisher_without_its_host_does_not_blame_the_volunteers_behind_it():
    bench = member(PAULA)
    meet(bench, HOST)
    one = Watched(bench)
    bench.wait(LEASE_MS)
    assert len(one.silent()) == 1
    bench.tell(ev.PeerDisconnected(HOST))
    assert one.silent() == []
