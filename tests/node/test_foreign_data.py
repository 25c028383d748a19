"""A node deletes the ended jobs of other publishers, and nothing else."""

from __future__ import annotations

import random
import sqlite3
import time
from contextlib import closing

import pytest

from p2pfleet.core.effects import CloseJob, DeleteJob, ForgetJob, SaveUnits, UnitRow
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.node.job_cleanup import delete_foreign_data
from tests.support.node.stored_jobs import DAY_S, MODEL, TABLE, Node


@pytest.fixture
def node(tmp_path):
    with closing(Node(tmp_path)) as made:
        yield made


@pytest.fixture
def after(node, monkeypatch):
    start = time.time()

    def sweep(days):
        monkeypatch.setattr(time, "time", lambda: start + days * DAY_S)
        node.data.sweep()

    return sweep


def test_only_the_ended_job_goes(node, after):
    ended, _, saved, _ = node.work(1), node.work(2), node.publish(3), node.publish(4)
    node.shelf.fetched(saved)
    node.end(ended)
    assert not node.holds(node.output(1))
    assert not node.holds(sha256(node.output(1)))
    after(400)
    node.restart()
    assert [node.has(number) for number in (2, 3, 4)] == [True] * 3


def test_a_model_stays_for_30_days_after_its_last_job(node, after):
    job = node.work(1)
    after(20)
    node.end(job)
    after(49.9)
    node.restart()
    assert node.packs.used_bytes == len(MODEL)
    after(50.1)
    assert not node.holds(MODEL)


def test_a_suspended_job_keeps_its_table_until_it_ends(node):
    job = node.work(1)
    node.packs.release(job, [cid_of(TABLE), cid_of(MODEL)])
    node.data.sweep()
    assert node.packs.has(cid_of(TABLE))
    assert node.packs.pinned_bytes() == {job: 300}
    node.end(job)
    assert not node.packs.has(cid_of(TABLE))


def test_a_pack_stays_while_an_open_job_has_an_equal_output(node):
    first, second = node.work(1), node.work(2)
    node.packs.release(first)
    node.packs.add_pack([b"an equal output", b"another"])
    node.packs.pin(second, [cid_of(b"an equal output")])
    node.data.sweep()
    assert node.holds(b"an equal output")
    node.end(second)
    assert not node.holds(b"an equal output")


def test_half_an_input_goes_and_half_a_model_is_resumed(node):
    job = node.work(1)
    node.packs.pin(job, [cid_of(b"half an input.")])
    node.packs.add_models(job, [cid_of(b"half the weights.")])
    held = node.begin(b"half an input."), node.begin(b"half the weights.")
    node.data.sweep()
    assert node.holds(b"half an input")
    node.end(job)
    assert (node.holds(b"half an input"), node.holds(b"half the weights")) == (False, True)
    held[1].write(b".")
    assert held[1].finish()


def test_cached_inputs_stay_only_while_the_node_runs(node):
    inputs = [b"input %d" % number for number in range(300)]  # over a page of the index
    node.cached.update(map(node.packs.add, inputs[:-1]), [cid_of(b"a large input.")])
    node.packs.add(inputs[-1])
    node.begin(b"a large input.")
    node.data.sweep()
    assert [one for one in inputs if not node.packs.has(cid_of(one))] == inputs[-1:]
    assert node.holds(b"a large input")
    node.restart()
    assert node.packs.used_bytes == 0


@pytest.mark.parametrize("state", ["completed", "cancelled", "expired", "refused"])
def test_a_deletion_that_a_crash_prevented_happens_at_the_next_start(node, state):
    node.store.apply([CloseJob(node.work(1), state, None)])
    node.restart()
    assert (node.packs.owners(), node.packs.used_bytes) == ([], len(MODEL))


def test_a_job_that_is_dropped_as_the_node_stops_goes(node):
    job = node.work(1)
    node.store.apply([CloseJob(job, "refused", None), ForgetJob(job), DeleteJob(job)])
    node.data.sweep()
    assert node.has(1)  # the executor releases it, unless it returns first
    node.data.close()
    assert not node.has(1)


def test_a_reason_leaves_the_database_once_nobody_reads_it(node):
    job = node.work(1)
    node.store.apply([SaveUnits(job, (UnitRow(1, "failed", b"idx=a secret"),))])
    with closing(sqlite3.connect(node.folder / "node.sqlite")) as backup:
        backup.execute("BEGIN")
        backup.execute("SELECT * FROM units").fetchall()
        assert not node.end(job)
    assert node.data.sweep()
    assert not node.holds(b"a secret")


def test_no_reason_stays_in_pages_that_were_shared_with_open_jobs(node):
    jobs = [node.work(number) for number in range(6)]
    draw = random.Random(1).randrange
    with node.store._database.transaction() as connection:
        connection.execute("INSERT INTO peers VALUES (1, 'a volunteer')")
        for sequence in range(3000):
            number = draw(6)
            frame = (number + 1, sequence, b"secret of %d " % number * draw(5, 60))
            connection.execute("INSERT INTO frames VALUES (NULL, ?, 1, 0, 0, ?, ?)", frame)
    for number in (2, 0, 5, 3, 1, 4):
        assert node.holds(b"secret of %d" % number)
        node.end(jobs[number])
        assert not node.holds(b"secret of %d" % number)


@pytest.mark.parametrize("lost", ["node.sqlite", "packs.sqlite"])
def test_results_outlast_a_lost_database_for_as_long_as_a_job_can_last(node, after, lost):
    node.work(1), node.work(2)
    node.restart(without=lost)
    after(29)
    assert (node.has(1), node.has(2)) == (True, True)
    node.end(node.work(1))  # peers brought it back
    assert (node.has(1), node.has(2)) == (False, True)
    after(31)
    assert not node.has(2)


@pytest.mark.parametrize("lost", ["node.sqlite", "packs.sqlite"])
def test_own_results_outlast_a_lost_database_for_good(node, after, lost):
    node.publish(1)
    node.restart(without=lost)
    after(400)
    assert node.has(1)


def test_leaving_deletes_open_jobs_of_others_from_a_publishers_folder(node):
    job, _ = node.work(1), node.publish(2)
    node.store.apply([SaveUnits(job, (UnitRow(1, "failed", b"idx=a secret"),))])
    node.packs.add_models(job, [node.packs.add(b"their weights")])
    node.close()
    delete_foreign_data(node.folder)
    assert not any(map(node.holds, (node.output(1), b"a secret", b"their weights")))
    assert node.holds(node.output(2))
