"""Backup executions: when an idle volunteer repeats a unit that another peer holds."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import Effort
from p2pfleet.core.rules.claims import rank
from p2pfleet.core.state.job.private import Private
from p2pfleet.core.state.voting.pace import Pace
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, execute, executed_units, only, working
from tests.core.samples import GOOD, PAULA, Poll, manifest, peer, seal, unseal

HELD = 1
SLOW, PARTNER, OTHER, ME = sorted(map(peer, "abcd"), key=lambda p: rank(manifest().salt, HELD, p))
LATE_MS = 3 * 1_000 + 1_000


def idle(also=(), units=2, **terms):
    """Return a volunteer that has spent a second on unit 0, while ``SLOW`` holds unit 1."""
    bench = Bench(ME)
    bench.meet(PAULA, SLOW, PARTNER, OTHER)
    job = unseal(seal(manifest(units=units, lease_ms=60_000, **terms)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    poll = Poll(job.job)
    volunteer = bench.volunteer()
    volunteer.selector.refused.update(dict.fromkeys(range(HELD, units), True))
    bench.tell(ev.JobOpened(job.job))
    bench.hear(*(poll[who].says(ms.Claim((HELD,))) for who in (SLOW, PARTNER, *also)))
    assert SLOW in bench.settlement().leases.claimants(HELD, bench.now)
    del volunteer.selector.refused[HELD]
    bench.wait(1_000)
    execute(bench, job, 0, wall_ms=1_000)
    bench.hear(*poll.closed({PARTNER: {0: GOOD, HELD: GOOD}}))
    return bench, job, poll


def backs_up(bench, within_ms=30_000):
    return HELD in executed_units(bench.wait(within_ms))


def test_a_unit_is_repeated_once_its_holder_is_silent_for_three_units_and_a_second():
    bench, _, _ = idle()
    assert not backs_up(bench, LATE_MS - 1_000)
    assert backs_up(bench, 1_000)


def test_a_backup_does_not_give_way_to_the_late_claim_but_to_its_commitment():
    bench, _, poll = idle()
    assert backs_up(bench, LATE_MS)
    assert not only(ef.Withdraw, bench.hear(poll[SLOW].says(ms.Claim((HELD,)))))
    told = bench.hear(poll[SLOW].commits({HELD: GOOD}, attempt=1)) + bench.wait(100)
    assert ms.Release((HELD,)) in entries(told)
    assert [each.units for each in only(ef.Withdraw, told)] == [(HELD,)]


def test_the_late_peer_keeps_its_claim_and_its_allowance():
    bench, _, _ = idle()
    room = bench.settlement().room(SLOW, bench.now)
    assert backs_up(bench)
    assert SLOW in bench.settlement().leases.claimants(HELD, bench.now)
    assert bench.settlement().room(SLOW, bench.now) == room


def test_a_peer_that_was_slow_before_is_not_waited_for_again():
    bench, _, poll = idle()
    bench.volunteer().selector.refused[HELD] = True
    bench.wait(20_000)
    bench.hear(poll[SLOW].says(ms.Release((HELD,))), poll[SLOW].says(ms.Claim((HELD,))))
    bench.volunteer().selector.refused.clear()
    assert backs_up(bench, 600)


@pytest.mark.parametrize(
    ("terms", "repeated"),
    [
        ({"replicas_max": 2}, False),
        ({"replicas_max": 3}, True),
        ({"effort": Effort(budget=5)}, False),
        ({"effort": Effort(budget=100)}, True),
    ],
)
def test_backups_stay_within_the_replicas_and_spare_a_tight_budget(terms, repeated):
    assert backs_up(idle(**terms)[0]) == repeated


@pytest.mark.parametrize("released", [False, True])
def test_a_unit_that_is_long_for_everybody_gets_one_backup_for_each_replica(released):
    bench, _, poll = idle(also=(OTHER, peer("e")))
    bench.wait(500)
    if released:  # a holder that gives way to a backup goes on computing
        bench.hear(poll[OTHER].says(ms.Release((HELD,))))
    assert not backs_up(bench)


def test_nothing_is_repeated_while_a_unit_is_untouched():
    assert not backs_up(idle(units=3)[0])


def test_a_free_slot_is_refilled_while_the_others_run():
    bench, job = working(units=40, slots=4)
    bench.wait(1_000)
    execute(bench, job, min(bench.volunteer().held), wall_ms=20_000)
    bench.wait(2_000)
    assert len(bench.volunteer().held) == 4


def test_a_pace_is_the_lesser_of_the_turnaround_and_the_rate():
    pace = Pace(0)
    pace.ended(0, 40, 4_000)
    assert (pace.needs_ms(2), pace.needs_ms(400)) == (200, 4_000)


def test_a_private_job_gets_no_further_reader():
    bench, job, _ = idle()
    bench.node.jobs[job.job].private = Private(chosen={})
    assert not backs_up(bench)
