"""Homogeneous redundancy: where numeric classes disagree, a unit stays within one class."""

from __future__ import annotations

import pytest

from tests.core.bench import execute, executed_units, working
from tests.core.judge_bench import foreigner
from tests.core.samples import BAD, CAROL, DAVE, GOOD, Poll


def after_two_units(theirs, *others):
    """A volunteer has answered two units that another class answered with ``theirs``; that class
    has also answered unit ``begun``, which the volunteer would take next."""
    bench, job = working(units=40)
    foreigner(bench, CAROL, *others)
    poll = Poll(job.job)
    first = executed_units(bench.effects)
    bench.hear(*poll.closed({CAROL: dict.fromkeys(first, theirs)}))
    for unit in first:
        execute(bench, job, unit)
    bench.wait(6_000)
    volunteer = bench.volunteer()
    begun = next(n for n in reversed(volunteer.selector.order) if n not in volunteer.held)
    bench.hear(*poll.closed({CAROL: {begun: theirs}}))
    return bench, job, begun


def claimed_next(bench, job):
    told = []
    for unit in list(bench.volunteer().held):
        told += execute(bench, job, unit)
    return executed_units(told + bench.wait(1_000))


def test_a_unit_that_a_disagreeing_class_has_begun_is_left_to_it_for_a_lease():
    bench, job, begun = after_two_units(BAD, DAVE)
    assert begun not in claimed_next(bench, job)
    bench.wait(job.manifest.lease_ms)
    claimed_next(bench, job)
    assert begun in executed_units(bench.effects)


@pytest.mark.parametrize(("theirs", "others"), [(GOOD, (DAVE,)), (BAD, ())])
def test_not_where_the_classes_agree_or_the_other_one_has_no_second_member(theirs, others):
    bench, job, begun = after_two_units(theirs, *others)
    assert begun in claimed_next(bench, job)
