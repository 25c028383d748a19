"""A worker that exits deletes ended jobs from the folders of stopped workers."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from p2pfleet.adapters.store import lease
from p2pfleet.adapters.store.data_folder import reserve_data_dir
from p2pfleet.core.effects import CloseJob
from p2pfleet.node.workers.cleanup import worker_folder
from p2pfleet.node.workers.pool import Report, report_file, report_of
from tests.support.node.stored_jobs import DAY_S, MODEL, Node


@pytest.fixture
def other(tmp_path):
    """The second of two stopped workers, which both have the open jobs 1 and 2."""
    for name in "12":
        folder = tmp_path / "workers" / "lab" / name
        with reserve_data_dir(folder), closing(Node(folder)) as node:
            node.work(1), node.work(2)
        (folder / "network.toml").touch()
        report_file(folder).save(Report(membership="member", jobs=2, at_ms=int(time.time() * 1000)))
    return node


def run_worker(other, *states, meanwhile=lambda: None):
    with worker_folder(other.folder.parent, print) as own, closing(Node(own)) as node:
        assert own.name == "1"
        jobs = zip(node.store.jobs(), states, strict=False)
        node.store.apply([CloseJob(one.job, state, None) for one, state in jobs])
        meanwhile()
    return [number for number in (1, 2) if other.holds(other.output(number))]


@pytest.mark.parametrize("second", ["active", "refused"])
def test_only_what_has_ended_for_everybody_goes(other, second):
    assert run_worker(other, "completed", second) == [2]
    assert report_of(other.folder).jobs == 1


def test_a_running_workers_folder_is_left_alone(other):
    with reserve_data_dir(other.folder):
        assert run_worker(other, "completed") == [1, 2]


def test_a_folder_that_another_machine_held_is_cleaned_once_its_lease_has_expired(
    other, monkeypatch
):
    token = (other.folder / "lease" / "free").rename(other.folder / "lease" / "held_elsewhere_1")
    assert run_worker(other, "completed") == [1, 2]
    monkeypatch.setattr(lease, "EXPIRY_S", 0)
    assert run_worker(other, meanwhile=lambda: token.rename(f"{token}2")) == [1, 2]
    assert run_worker(other) == [2]


def test_the_model_of_an_unused_folder_goes_after_30_days(other, monkeypatch):
    assert run_worker(other, "cancelled", "expired") == []
    assert other.holds(MODEL)
    later = time.time() + 31 * DAY_S
    monkeypatch.setattr(time, "time", lambda: later)
    run_worker(other)
    assert not other.holds(MODEL)
