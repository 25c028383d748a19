"""Audits of a task count rows, and the jobs of a series are sampled one after the other."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.audit import RowTally
from p2pfleet.core.model.job import PLAIN, RunOptions, Trust
from p2pfleet.core.model.rows import RowLayout, StoredLayout
from p2pfleet.core.rules import audit
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.runtime.views.jobs import job_view
from tests.core.bench import executed_units, only, publishing
from tests.core.judge_bench import foreigner, kinds
from tests.core.samples import ALICE, BAD, BOB, CAROL, DAVE, Poll
from tests.support.core.votes import TENTH, lie, vote

COUNTS = (2, 2, 2, 60, 2, 2, 2, 28)


def task(counts=COUNTS, step=1, batch=0, audit_ppm=TENTH):
    units = len(counts) // (batch or 1)
    bench, job, poll = publishing(votes=(), units=units, trust=Trust(audit_ppm=audit_ppm))
    bench.screens = False
    bench.seasoned(ALICE, BOB, CAROL, DAVE)
    bench.tell(ev.RowsKnown(job, RowLayout(counts, counts, step=step, task=True), batch))
    options = RunOptions(batch, len(counts)) if batch else PLAIN
    bench.tell(ev.InputsKnown(job, (), options=options))
    return bench, job, poll


def tally(effects):
    return only(ef.SaveAudits, effects)[-1].tally


@pytest.mark.parametrize("sizes", [(1, 2, 3, 4), (2, 2, 2, 37), (25, 1, 9, 1)])
def test_every_row_is_drawn_with_the_same_probability_whatever_its_unit(sizes):
    drawn = Counter()
    for run in range(1_500):
        lots = Lots(TENTH, 3 * sum(sizes), sizes=3 * sizes)
        for unit in range(12):
            lots.add(unit)
        while (unit := lots.draw(b"%d" % run, last=False)) is not None:
            drawn.update((unit, row) for row in lots.drawn[unit].items)
    assert all(105 < drawn[unit, row] < 195 for unit in range(4) for row in range(sizes[unit]))


@pytest.mark.parametrize(
    ("step", "drawn", "executed"),
    [(1, (6, 0), (0, 6)), (0, (4,), (3, 4, 5, 6, 7)), (2, (2, 3, 4, 7), (2, 3, 4, 7))],
)
def test_a_row_is_executed_with_those_that_it_cannot_do_without(step, drawn, executed):
    assert RowLayout((3, 5), step=step).executed_with(drawn) == executed


def test_a_layout_is_stored_compactly_and_whole():
    layout = RowLayout(
        (4,) * 1_000 + (3,), (4,) * 1_001, 1, ("x",), (("y", (None, 8)),), 4, True, 9
    )
    stored = StoredLayout.of(layout, 0)
    assert (stored.counts, stored.layout()) == ([(4, 1_000), (3, 1)], layout)


@pytest.mark.parametrize("batch", [0, 2])
def test_single_rows_are_audited_and_counted_beside_the_units(batch):
    bench, _, poll = task(batch=batch)
    told = vote(bench, poll, range(len(COUNTS) // (batch or 1)))
    rows = sum(len(check.items) for check in only(ef.CheckItems, told))
    assert 8 <= rows <= 15
    assert executed_units(told) == []
    assert tally(told).rows == RowTally(100, 8, 100, rows, 100 - rows)
    assert tally(told).executed + tally(told).covered == 8
    assert all(len(check.layout.counts) == (batch or 1) for check in only(ef.CheckItems, told))


def test_rows_that_depend_on_each_other_are_drawn_by_weight():
    bench, _, poll = task(step=0)
    told = vote(bench, poll, range(8))
    audited = {check.unit: check.items for check in only(ef.CheckItems, told) if check.items}
    assert {3, 7} <= audited.keys()
    assert all(rows == tuple(range(COUNTS[unit])) for unit, rows in audited.items())
    assert tally(told).rows.executed == sum(COUNTS[unit] for unit in audited)
    assert tally(told).checked == len(audited)


def test_the_rows_of_a_failed_item_have_no_result():
    bench, _, poll = task(batch=2)
    told = vote(bench, poll, range(4), check=lambda check: ("same", (1,) * (check.unit == 1)))
    rows = tally(told).rows
    assert (rows.items, rows.settled, rows.executed + rows.covered) == (7, 40, 40)


def test_a_lie_on_a_large_unit_is_always_found():
    bench, _, poll = task()
    told = vote(bench, poll, [3], said=lambda unit: BAD, check=lie("different"))
    assert kinds(told) == {(3, ALICE): "failed audit", (3, BOB): "failed audit"}
    assert (tally(told).findings, bench.state(3)) == (1, "open")


@pytest.mark.parametrize("audit_ppm", [0, TENTH])
def test_a_wrong_shape_counts_against_voters_of_any_class_and_is_computed_again(audit_ppm):
    bench, _, poll = task(audit_ppm=audit_ppm)
    foreigner(bench, ALICE, BOB)
    told = vote(bench, poll, [0], said=lambda unit: BAD, check=lambda check: ("malformed", ()))
    assert kinds(told) == {(0, ALICE): "failed audit", (0, BOB): "failed audit"}
    assert bench.state(0) == "open"
    told = vote(bench, poll, range(8), voters=(CAROL, DAVE))
    assert tally(told).rows.settled == 100


def test_a_layout_that_does_not_fit_the_job_is_ignored():
    bench, job, _ = publishing(votes=(), units=3)
    bench.tell(ev.RowsKnown(job, RowLayout((5, 5)), 0))
    assert bench.publisher().judge.settling.tally.rows is None


def test_progress_counts_rows_before_they_are_final():
    bench, job, poll = task()
    vote(bench, poll, [0, 7])
    view = job_view(bench.node, bench.node.jobs[job], bench.now, {})
    assert view["rows"] == {"total": 100, "computed": 30, "settled": 0}


def series(relaxes=False):
    """Two jobs of 100 rows. The second has all its votes."""
    bench, first, poll = task()
    second = bench.publish(units=4, trust=Trust(audit_ppm=TENTH))
    bench.tell(ev.SeriesContinued(second, first, relaxes))
    bench.tell(ev.RowsKnown(second, RowLayout((25,) * 4, step=1), 0))
    return bench, poll, second, vote(bench, Poll(second), range(4), voters=(CAROL, DAVE))


@pytest.mark.parametrize(("relaxes", "level"), [(False, 2), (True, 1)])
def test_a_later_job_of_a_series_waits_and_takes_over_the_raised_rate(relaxes, level):
    bench, poll, second, told = series(relaxes)
    assert not any(check.items for check in only(ef.CheckItems, told))
    assert not job_view(bench.node, bench.node.jobs[second], bench.now, {})["auditing"]
    vote(bench, poll, [3], said=lambda unit: BAD, check=lie("different"))
    next(iter(bench.node.jobs.values())).publisher.judge.settling.lots.level += 1
    told = vote(bench, poll, range(8), voters=(CAROL, DAVE))
    saved = [write.tally for write in only(ef.SaveAudits, told) if write.job == second][-1]
    assert (saved.level, saved.rows.settled) == (level, 100)
    assert bench.node.ended[second].state == "completed"


def test_a_series_lowers_its_rate_once_in_two_lots():
    starts = range(0, 1_000_000, 16_000)
    assert sum(audit.relaxes(1_000, start, start + 16_000) for start in starts) == 9
