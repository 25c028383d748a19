"""After a finding the audits go on at a higher rate, so the bound stays near the clean one."""

import pytest
from msgspec.structs import replace

from p2pfleet.core.model.audit import AuditTally, SamplingHistory
from p2pfleet.core.rules.error_bound import escaped_limit
from tests.core.bench import restarted
from tests.core.samples import BAD, CAROL, DAVE
from tests.support.core.votes import batched, lie, vote


@pytest.mark.parametrize("honest", [0, 30, 70, 150, 199])
def test_one_finding_leaves_at_most_one_and_a_half_times_the_clean_bound(honest):
    bench, job, poll = batched(units=200, audit_ppm=50_000)
    for unit in range(honest):
        vote(bench, poll, [unit], voters=(CAROL, DAVE))
    vote(bench, poll, [honest], said=lambda _: BAD, check=lie("different"))
    assert restarted(bench).publisher().judge.settling.lots.level == (1 if honest < 67 else 2)
    for unit in range(honest, 200):
        vote(bench, poll, [unit], voters=(CAROL, DAVE))
    tally = bench.node.ended[job].audits
    clean = escaped_limit(replace(tally, findings=0), 20)
    assert tally.findings == 1
    assert clean < escaped_limit(tally, 20) <= 1.5 * clean
    assert escaped_limit(replace(tally, history=None), 20) > 3 * clean, "as releases computed it"


@pytest.mark.parametrize(("before", "after"), [(40, 10), (40, 40), (10, 2), (1_000, 250)])
def test_a_cheat_that_stops_whenever_it_is_ahead_beats_the_bound_in_five_per_cent(before, after):
    """Exactly, for a cheat that keeps everything that passes before each finding."""
    history = SamplingHistory(2, before, 1, after)
    limits = [
        escaped_limit(AuditTally(findings=found, covered=10**9, history=history), before)
        for found in range(40)
    ]
    beaten, starts = 0.0, [1.0]
    for found, limit in enumerate(limits):
        drawn, going, ends = 1 / (after if found else before), 0.0, []
        for passed in range(limit):
            going += starts[passed] if passed < len(starts) else 0
            ends.append(going * drawn)
            going *= 1 - drawn
        beaten, starts = beaten + going + sum(starts[limit:]), ends
    assert 0.045 < beaten <= 0.05


def test_a_job_that_kept_its_rate_after_another_jobs_finding_widens_the_bound():
    found = SamplingHistory(found_ms=50, block_before=40, before_ms=40, block_after=10)
    earlier, later = (SamplingHistory().with_lot(30, at) for at in (20, 60))
    assert SamplingHistory.merged([found, earlier]).block_after == 10
    assert SamplingHistory.merged([found, later]).block_after == 30


def test_a_skipped_draw_gets_no_credit_for_the_higher_rate():
    tally = AuditTally(findings=2, covered=10**6, history=SamplingHistory(2, 40, 1, 10))
    assert escaped_limit(replace(tally, findings=1, skipped=1), 40) > 2 * escaped_limit(tally, 40)
