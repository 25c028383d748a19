"""A publisher drops old jobs from its memory, and still describes them correctly."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfleet import Client, Job
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.model.job import PLAIN
from p2pfleet.core.state.node import job_registry
from p2pfleet.publishing.node.results import items
from tests.evidence.stored_job import store_job
from tests.support.jobs.results import BATCHED, JUNK, doubled, doubler
from tests.support.waiting import wait_until


@pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")
@pytest.mark.parametrize("failures", ["saved", "unsaved", "scanned"])
def test_old_jobs_are_evicted_unless_their_failures_would_be_lost(tmp_path, monkeypatch, failures):
    monkeypatch.setattr(items, "JOBS_KEPT", 3)
    monkeypatch.setattr(job_registry, "ENDED_MAX", 1)
    if failures == "unsaved":
        monkeypatch.setattr(items.ItemLedger, "_save", lambda _: None)
    options, data = PLAIN if failures == "scanned" else BATCHED, tmp_path / "data"
    outputs = [JUNK["name"], *map(doubled, range(1, options.items or 6))]
    old, ask = store_job(data, outputs, doubler(), options), ControlClient(data).call
    numbers = itertools.count()

    def publish():
        item = np.full((1, 4), next(numbers), np.float32)
        job = client.publish(Job(doubler(), [item], own_cores=0))
        job.progress()
        return job

    def cached():
        return {job.hex() for job in outcomes._items._batchings.copy()}

    def evicted_after_one_more():
        publish().cancel()
        return cached().isdisjoint([cancelled.id, old] if failures == "saved" else [cancelled.id])

    with Client(data_dir=data, volunteer_timeout_s=None) as client:
        waiting, cancelled = publish(), publish()
        outcomes = client._background.resource()._link.node.job_service.outcomes
        assert ask("scan", job=old)["failed"] == 1
        cancelled.cancel()
        assert cached() == {old, waiting.id, cancelled.id}

        wait_until("the ended jobs are evicted", evicted_after_one_more)
        assert waiting.id in cached()
        assert failures == "saved" or old in cached()
        view = ask("job", job=old)
        assert (view["failed"], view["settled"]) == (1, len(outputs) - 1)


def test_an_ended_job_stays_while_it_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr(items, "JOBS_KEPT", 3)
    monkeypatch.setattr(items.JobItems, "_options", lambda *_: (PLAIN, []))
    jobs, manifest = items.JobItems(None, None, None, tmp_path), SimpleNamespace(units=1)
    used, unused = (jobs.batching(job, manifest) for job in (b"used", b"unused"))
    for number in range(20):
        jobs.batching(bytes([number]), manifest)
        jobs.trim(is_open=lambda _: False)
        assert jobs.batching(b"used", manifest) is used
    assert jobs.batching(b"unused", manifest) is not unused
