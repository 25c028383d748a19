"""Test resuming a job that the node published before, and retrying its failed units."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.publishing.records.group import first_job, read_retries
from tests.support.jobs.submitter import Desk


@pytest.fixture
def desk(tmp_path: Path) -> Desk:
    return Desk(tmp_path)


def refused(call: Any, *arguments: Any) -> str:
    with pytest.raises(P2pfleetError) as caught:
        call(*arguments)
    assert caught.value.advice
    return caught.value.message


def test_the_same_request_goes_on_with_an_unfinished_job_if_it_says_so(desk: Desk) -> None:
    job = desk.submit()
    assert desk.submit(resume=True) == job
    assert desk.submit() != job
    assert desk.submit(resume=True, memory_mb=1024) != job
    desk.node.jobs.clear()
    assert desk.submit(resume=True) != job, "it is over"
    assert len(desk.requests) == 4


def test_a_completed_job_is_resumed_until_its_results_are_fetched(desk: Desk) -> None:
    job = desk.submit()
    desk.node.ended[job] = SimpleNamespace(
        id=job, own=True, state="completed", closed_elsewhere=False
    )
    asked = {"is_local": True}

    def resumes(**changes: Any) -> bool:
        desk.node.jobs.clear()
        return desk.submit(**changes) == job

    assert resumes(resume=True, **asked)
    assert not resumes(resume=True)
    assert not resumes(**asked)
    desk.fetched.add(job)
    assert not resumes(resume=True, **asked)


def test_what_failed_is_asked_for_again_with_other_limits_and_nothing_else(desk: Desk) -> None:
    job = desk.submit()
    again = desk.retry(job, 2, 4, 5, memory_mb=2048)
    asked = desk.requests[-1]
    assert asked == desk.asked.changed(memory_mb=2048, units=(2, 4, 5), shards=None, batch=1)
    # The units of a retry are counted from 0, the inputs as they always were.
    last = desk.retry(again, 1)
    assert desk.requests[-1].units == (4,)
    chain = read_retries(desk.folder / "submitted", job.hex())
    assert [(one.id, list(one.items)) for one in chain] == [(again, [2, 4, 5]), (last, [4])]
    assert first_job(desk.folder, last.hex()) == job.hex()


def test_the_size_that_was_found_for_units_stays_with_the_job(desk: Desk) -> None:
    job = desk.submit(unit_seconds=5.0, deadline="6h", budget=20)
    terms = {"unit_seconds": 5.0, "deadline": "6h", "budget": 20}
    assert desk.submit(resume=True, **terms) == job
    assert desk.looked_at[-1].reading.split == "0:7"
    desk.submit(resume=True, **terms, cpu_s=50.0)
    assert desk.looked_at[-1].reading.split is None, (
        "another job, whose units may have another size"
    )
    desk.retry(job, 1)
    again = desk.requests[-1]
    assert (again.reading.split, again.limits.deadline, again.limits.budget) == ("0:7", None, None)


def test_a_job_stored_while_exact_was_the_default_keeps_its_split_and_its_terms(desk: Desk) -> None:
    job = desk.submit(unit_seconds=5.0, tolerance=False)
    desk.submit(unit_seconds=5.0, resume=True)
    assert desk.looked_at[-1].reading.split == "0:7"
    desk.retry(job, 1)
    assert desk.requests[-1].checking.exact


def test_a_retry_without_stored_packs_needs_the_same_model_and_inputs(desk: Desk) -> None:
    job = desk.submit()
    desk.inputs = "changed"
    assert "inputs have changed" in refused(desk.retry, job, 1)
    assert not read_retries(desk.folder / "submitted", job.hex()), "nothing was published"
    desk.inputs = "as they were"
    again = desk.retry(job, 1)
    (desk.folder / "x.npz").unlink()
    assert "deleted to make room" in refused(desk.retry, again, 0)


def test_a_retry_fits_the_limits_again_that_were_not_given(desk: Desk) -> None:
    job = desk.submit(cpu_s=60.0)
    desk.retry(job, 1)
    again = desk.requests[-1]
    assert (
        again.limits.memory_mb,
        again.limits.cpu_s,
        again.limits.output_mb,
        again.limits.lease_s,
    ) == (512, 60.0, None, None)

    job = desk.submit(cpu_s=90.0)
    note = desk.folder / "submitted" / f"{job.hex()}.json"
    stored = json.loads(note.read_text())
    del stored["fitted"]  # release 0.1.0 wrote its defaults, whether they were given or not
    note.write_text(json.dumps(stored))
    desk.retry(job, 1)
    assert (desk.requests[-1].limits.memory_mb, desk.requests[-1].limits.cpu_s) == (None, 90.0)


def test_terms_that_there_are_not_and_jobs_that_nobody_noted_are_refused(desk: Desk) -> None:
    job = desk.submit()
    with pytest.raises(P2pfleetError) as caught:
        desk.retry(job, 1, memory_mb="much")
    assert caught.value.code is ExitCode.USAGE
    note = desk.folder / "submitted" / f"{job.hex()}.json"
    note.write_text(json.dumps({"unit_names": ["x"]}))  # of an earlier version
    assert "no longer has" in refused(desk.retry, job, 1)
    note.unlink()
    assert "no longer has" in refused(desk.retry, job, 1)
    assert not desk.submitter.unit_names(job)
