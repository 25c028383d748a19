"""The oracle of the sequences notices each kind of loss, and accepts only an announced one."""

import numpy as np

from tests.e2e.owner.oracle import Notice, Oracle, announced
from tests.e2e.owner.rows import TEXTS, VECTORS, Result, Table, row_of

ROWS = frozenset(range(10))


def results(job, rows=ROWS):
    return {Result(job, row) for row in rows}


def after_a_night():
    oracle = Oracle(step="night")
    oracle.host_has(["a"], results("a"), ["a"])
    return oracle


def lost(oracle, table):
    return sum(int(fault.text.split()[0]) for fault in oracle.losses(table))


def test_a_vector_names_its_row():
    assert list(map(row_of, VECTORS)) == list(range(len(TEXTS)))
    assert row_of(VECTORS[0] + 1e-3) is row_of(np.full(4, np.nan)) is None


def test_a_row_that_the_table_lacks_is_lost_at_the_last_step_in_which_a_host_had_it():
    oracle = after_a_night()
    oracle.step = "cancel"
    oracle.host_has(["a"], results("a"), ["a"])
    assert oracle.losses(ROWS) == []
    assert [(one.kind, one.step) for one in oracle.losses(ROWS - {3})] == [("lost rows", "cancel")]


def test_computing_a_row_again_does_not_hide_its_loss():
    oracle = after_a_night()
    oracle.host_has(["b"], results("b", [0, 1]), ["b"])
    oracle.collected |= results("b", [2])
    oracle.own |= results("a", [3]) | results("b", [4])
    assert lost(oracle, ROWS) == 5


def test_a_notice_covers_its_count_of_the_jobs_that_existed():
    oracle = after_a_night()
    oracle.host_has(["b"], results("b", [10, 11]), ["b"])
    oracle.notices.append(Notice(frozenset("a"), 7))
    assert lost(oracle, {10, 11}) == 3
    assert lost(oracle, ROWS) == 2
    assert announced("up to 1,200 rows are at stake\n1 row is at stake") == [1200, 1]


def test_the_owner_may_delete_only_what_a_table_has():
    oracle = after_a_night()
    oracle.tables_are({"out.parquet": Table(frozenset(range(4)))})
    oracle.owner_deletes(["a"])
    assert lost(oracle, ()) == 6


def test_an_output_loses_a_result_unless_a_kept_copy_has_it():
    oracle, half = Oracle(), Table(frozenset(range(5)))
    oracle.tables_are({"out.parquet": Table(ROWS)})
    oracle.tables_are({"out.parquet": half, "out.kept-1.parquet": Table(ROWS)})
    assert oracle.faults == []
    oracle.tables_are({"out.parquet": half, "other.parquet": Table(ROWS)})
    oracle.tables_are({"other.parquet": Table(ROWS, wrong=frozenset([11]))})
    kinds = [fault.kind for fault in oracle.faults]
    assert kinds == ["worse output", "wrong vector", "worse output"]
