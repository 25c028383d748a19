"""The error and the progress line of a job that no volunteer takes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pfleet.api.job import Progress
from p2pfleet.cli.hints import rendered
from p2pfleet.cli.output import Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ExitCode, P2pfleetError, for_caller
from p2pfleet.core.state.publisher.stalls import Stranded
from p2pfleet.core.wire.messages import Skipped, TabsOffer
from p2pfleet.node.data_dir import DataDir
from p2pfleet.publishing.node.submit.no_volunteer_timeout import NoVolunteerTimeout, alone_text
from p2pfleet.runtime.uploads import with_upload
from tests.core.samples import ALICE, BOB
from tests.support.core.offers import offer, publisher, view


def error_of(job: dict[str, Any]) -> str:
    with pytest.raises(P2pfleetError) as raised:
        NoVolunteerTimeout(0).check(job, "The job is kept.")
    assert raised.value.code == ExitCode.NO_PEERS
    assert str(raised.value).endswith("The job is kept.")
    return str(raised.value)


def test_the_firewall_is_suspected_only_if_no_volunteer_is_connected() -> None:
    assert "firewall" in error_of(view(*publisher({})))
    paused = error_of(view(*publisher({ALICE: offer(False), BOB: offer(False)})))
    assert "2 connected: 2 are not available" in paused
    assert "first minute" in paused
    assert "firewall" not in paused


@pytest.mark.parametrize("made", [offer(), offer(False), None])
def test_commands_for_a_volunteer_do_not_get_the_publishers_folder(
    made: Any, tmp_path: Path
) -> None:
    with pytest.raises(P2pfleetError, match="'p2pfleet ") as raised:
        NoVolunteerTimeout(0).check(view(*publisher({BOB: made})), "")
    assert rendered(raised.value.suggestion, DataDir(tmp_path, None)) == raised.value.advice


def test_a_job_without_volunteers_of_its_class_names_the_option(capsys) -> None:
    bench, job = publisher({ALICE: offer(), BOB: offer()})
    bench.tell(ev.InputsKnown(job, (), needs=("class 00ff",)))
    found = view(bench, job)
    with JobProgress(Output(as_json=False, debug=False)) as progress:
        progress.update(found)
    assert capsys.readouterr().err.count("--audit 0 accepts other classes") == 1
    assert "--audit 0, which prints no error bound" in error_of(found)
    with for_caller(keywords=True):
        assert "audit=0 accepts other classes" in Progress.of(view(bench, job)).reason


def test_retrying_a_stranded_unit_does_not_count_as_auditing() -> None:
    bench, job = publisher({})
    judge = bench.node.jobs[job].publisher.judge
    assert not view(bench, job)["auditing"]
    judge.executions.start(0)
    assert view(bench, job)["auditing"]
    judge.stalls.stranded[0] = Stranded(bench.now, bench.now)
    found = view(bench, job)
    assert not found["auditing"]
    assert "no connected peer delivers the output of 1 of its units" in error_of(found)


def test_the_error_gives_the_jobs_own_reason() -> None:
    job = view(*publisher({}))
    assert "The job waits" not in error_of(job)
    assert "The job waits: nobody has it." in error_of({**job, "reason": "nobody has it"})


def test_a_view_without_a_survey_still_times_out() -> None:
    job = view(*publisher({}))
    job["waiting"] = None
    assert "no volunteer answered" in error_of(job)


@pytest.mark.parametrize(("memory_mb", "shown"), [(4096, True), (2048, False)])
def test_progress_shows_obstacles_but_not_volunteers_about_to_join(
    memory_mb: int, shown: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    job = view(*publisher({ALICE: offer(), BOB: offer()}, memory_bytes=memory_mb * 2**20))
    with JobProgress(Output(as_json=False, debug=False)) as progress:
        progress.update(job)
    line = capsys.readouterr().err
    assert ("waiting (2 connected: 2 allow at most 2,048 MiB)" in line) == shown
    assert ("0 volunteers" in line) != shown


def downloading(sent_mb: int, summary: str = "sending the model") -> Any:
    job = view(*publisher({ALICE: offer(), BOB: offer()}))
    return with_upload(
        job, {"model_bytes": 10**8, "sent_bytes": sent_mb * 10**6, "summary": summary}
    )


def test_the_wait_goes_on_only_while_the_model_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr("time.monotonic", lambda: now)
    timeout = NoVolunteerTimeout(30)
    for sent_mb in (1, 2, 3, 3):
        now += 29
        timeout.check(downloading(sent_mb), "")
    now += 1
    with pytest.raises(
        P2pfleetError, match=r"30 s since the model's upload stopped, after 3\.0 MB"
    ):
        timeout.check(downloading(3, ""), "")


def test_a_volunteer_that_reaches_only_the_host_ends_no_wait(monkeypatch) -> None:
    now, job = 0, view(*publisher({}))
    monkeypatch.setattr("time.monotonic", lambda: now)
    timeout = NoVolunteerTimeout(30)
    for running, votes in ((1, 0), (1, 0), (0, 1), (0, 1)):
        now += 29
        timeout.check({**job, "running": running, "votes": votes}, "")
    now += 1
    with pytest.raises(P2pfleetError, match="no volunteer answered"):
        timeout.check({**job, "votes": 1}, "")


@pytest.mark.parametrize("rows", [None, {"total": 9, "computed": 0, "settled": 0}])
def test_a_download_is_shown_as_progress(rows: Any, capsys: pytest.CaptureFixture[str]) -> None:
    job = {**downloading(3), "rows": rows}
    with JobProgress(Output(as_json=False, debug=False)) as progress:
        progress.update(job)
    line = capsys.readouterr().err
    assert line.count("sending the model") == 1
    assert "waiting" not in line
    assert Progress.of(job).reason == "sending the model"


@pytest.mark.parametrize("offers", [{}, {ALICE: offer(False)}])
def test_a_job_that_its_publisher_computes_does_not_wait(offers: Any, capsys) -> None:
    job = {**view(*publisher(offers)), "own_cores": 3}
    NoVolunteerTimeout(0).check(job, "")
    with JobProgress(Output(as_json=False, debug=False)) as progress:
        progress.update(job)
    line = capsys.readouterr().err
    assert "3 cores here" in line
    assert "waiting" not in line
    assert ("1 is not available" in line) == bool(offers)


def test_a_publisher_that_works_alone_gives_the_projects_link() -> None:
    job = {**view(*publisher({})), "own_cores": 8}
    assert alone_text(job, "https://example.org/p#abc").endswith(
        "8 cores; volunteers can join at https://example.org/p#abc"
    )
    assert alone_text(job, None).endswith("8 cores")


def test_neither_a_sleep_nor_a_full_disk_counts_as_waiting(monkeypatch) -> None:
    now_s, job = 0, view(*publisher({}))
    monkeypatch.setattr("time.monotonic", lambda: now_s)  # on Windows it counts through sleep
    monkeypatch.setattr("p2pfleet.system.clocks.elapsed_ns", lambda: now_s * 10**9)
    timeout = NoVolunteerTimeout(10)
    for step_s, trouble in ((9, ""), (86_400, ""), (9, ""), (9, "the disk is full"), (9, "")):
        now_s += step_s
        timeout.check({**job, "disk_trouble": trouble}, "")
    now_s += 1
    with pytest.raises(P2pfleetError):
        timeout.check(job, "")


def test_the_time_runs_again_when_the_volunteer_that_joined_skips_the_job() -> None:
    (bench, job), timeout = publisher({ALICE: offer()}), NoVolunteerTimeout(0)
    bench.node.jobs[job].participants.join(ALICE)
    timeout.check(view(bench, job), "")
    bench.tell(ev.TabsOfferReceived(ALICE, TabsOffer(0, 0, 0, (Skipped(job, ""),))))
    with pytest.raises(P2pfleetError, match="1 cannot compute this job"):
        timeout.check(view(bench, job), "")
