"""``job report`` and ``verify`` of its page: where they look, what they say, how they end."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import peer_text, sha256
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.publishing.node.parts.view import retried_view, task_view
from p2pfleet.publishing.records.group import JobGroup, Member
from p2pfleet.publishing.records.task_record import Part, Record
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import JOB, SUBMITTED, FakeNode, job
from tests.spec.folders import PUBLISHER, Folder, sign

OWNER = peer_text(PUBLISHER)
OTHER_JOB = "cd" * 32


@pytest.fixture
def results(tmp_path: Path) -> Path:
    made = Folder()
    made.settle(0)
    made.write(tmp_path / "results")
    return tmp_path / "results"


def test_a_results_folder_is_reported_and_the_page_verified(
    invoke: Invoke, results: Path, tmp_path: Path
) -> None:
    made = document(invoke("job", "report", "--results", "results", "--html", "a.html", "--json"))
    assert made == {"file": str(tmp_path / "a.html"), "bytes": (tmp_path / "a.html").stat().st_size}
    shown = invoke("verify", "a.html", "--publisher", OWNER)
    assert shown.exit_code == 0
    assert "outputs     not included, by 2 volunteers" in shown.stdout
    assert "text matches its evidence" in shown.stdout
    both = invoke("verify", "a.html", "--publisher", OWNER, "--results", "results")
    assert "outputs     1, by 2 volunteers" in both.stdout
    assert "every certificate and every output holds" in both.stdout


def test_the_running_node_is_asked_for_what_proves_the_job_and_not_for_outputs(
    invoke: Invoke, node: FakeNode, tmp_path: Path
) -> None:
    def write(params: dict[str, Any]) -> dict[str, Any]:
        made = Folder()
        made.settle(0)
        made.write(Path(params["output"]))
        return {"job": job()}

    node.answers["results"] = write
    assert invoke("job", "report", JOB, "--html", "b.html").exit_code == 0
    (asked,) = node.of("results")
    assert (asked["job"], asked["outputs"]) == (JOB, False)
    assert not Path(asked["output"]).exists(), "nothing is left behind"
    assert "forged" in (tmp_path / "b.html").read_text()


def test_a_changed_page_fails_and_one_of_another_version_says_what_was_not_checked(
    invoke: Invoke, results: Path, tmp_path: Path
) -> None:
    invoke("job", "report", "--results", "results", "--html", "a.html")
    file = tmp_path / "a.html"
    text = file.read_text()
    file.write_text(text.replace("1 of 6", "6 of 6", 1))
    wrong = invoke("verify", "a.html", "--publisher", OWNER)
    assert wrong.exit_code == ExitCode.FAILED
    assert "does not match its evidence" in wrong.stdout
    file.write_text(file.read_text().replace('content="p2pfleet ', 'content="p2pfleet 9.', 1))
    other = invoke("verify", "a.html", "--publisher", OWNER)
    assert other.exit_code == ExitCode.UNTRUSTED
    assert "text was not checked" in other.stdout


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--html", "a.html"), "one job"),
        ((JOB, "--results", "results", "--html", "a.html"), "one job"),
        (("--results", "results", "--html", "a.pdf"), "does not end in .html"),
        (("--results", "results", "--html", "a" * 300 + "/a.html"), "cannot be written"),
        (("--results", "nothing", "--html", "a.html"), "not a results folder"),
    ],
)
def test_what_cannot_be_reported_is_refused_with_a_sentence(
    invoke: Invoke, results: Path, arguments: tuple[str, ...], told: str
) -> None:
    result = invoke("job", "report", *arguments, "--json")
    assert result.exit_code == ExitCode.USAGE
    assert told in document(result)["error"]["message"]


def test_a_folder_needs_no_other_one_for_its_outputs(invoke: Invoke, results: Path) -> None:
    result = invoke("verify", "results", "--results", "results")
    assert result.exit_code == ExitCode.USAGE
    assert "leave it out" in result.stderr


# ---- what was retried ------------------------------------------------------------------------


def test_a_retry_is_verified_with_the_results_that_it_completes(
    invoke: Invoke, results: Path, tmp_path: Path
) -> None:
    made = Folder(parameters=NetworkParameters("another", True))
    made.settle(0)
    made.settle(1)
    report = json.loads((results / "report.json").read_text())
    made.write(results / "retry", retry_of={"job": report["job"]["id"], "units": [*range(6)]})
    retry_report = sha256((results / "retry" / "report.json").read_bytes()).hex()
    sign(results, report | {"retry_report": retry_report})
    shown = invoke("verify", "results", "--publisher", OWNER)
    assert shown.exit_code == 0
    assert f"retry       job {made.job.hex()[:12]}: 2 of 6 units certified" in shown.stdout
    (results / "retry" / "outputs" / "000001.npz").unlink()
    wrong = invoke("verify", "results", "--publisher", OWNER, "--json")
    assert wrong.exit_code == ExitCode.FAILED
    assert document(wrong)["problems"][0].startswith("in retry/: ")


def test_a_folder_that_is_its_own_retry_comes_to_an_end(invoke, results, monkeypatch) -> None:
    monkeypatch.setattr("p2pfleet.evidence.verify.RETRIES_MAX", 16)  # below the limit on links
    (results / "retry").symlink_to(results)
    found = document(invoke("verify", "results", "--publisher", OWNER, "--json"))
    assert len(found["retries"]) == 16
    assert any("more than 16 nested retries" in problem for problem in found["problems"])


def test_what_failed_is_retried_with_the_limits_given_and_no_other_change(
    invoke: Invoke, node: FakeNode
) -> None:
    node.answers["retry"] = lambda _: {**SUBMITTED, "job": OTHER_JOB, "warnings": ["it wavers"]}
    node.answers["job"] = lambda params: job(id=params["job"], units=2)
    result = invoke("job", "retry", JOB, "--memory-mb", 2048, "--cpu-s", 90)
    assert result.exit_code == 0
    assert result.stdout == f"{OTHER_JOB}\n"
    assert "warning: it wavers\npublished 2 units; see: p2pfleet job watch cdcd" in result.stderr
    assert node.of("retry") == [{"job": JOB, "changes": {"memory_mb": 2048, "cpu_s": 90.0}}]


def test_results_are_complete_when_the_last_retry_is(
    invoke: Invoke, node: FakeNode, tmp_path: Path
) -> None:
    broken = job(state="completed", settled=8, failed=2, open=0)
    node.answers["job"] = lambda _: broken
    assert invoke("job", "results", JOB, "--output", "a").exit_code == ExitCode.FAILED
    retried = job(id=OTHER_JOB, state="completed", units=2, settled=2, open=0)
    node.answers["job"] = lambda _: retried_view(broken, [Member(OTHER_JOB, (8, 9))], [retried])
    node.answers["results"] = lambda _: {"job": node.answers["job"]({}), "retry": {"job": retried}}
    shown = invoke("job", "results", JOB, "--output", "b")
    assert shown.exit_code == 0
    assert "retried as cdcdcdcdcdcd: 2 of 2 units done (completed)" in shown.stdout
    retried["state"] = "active"
    again = invoke("job", "results", JOB, "--output", "c")
    assert again.exit_code == ExitCode.FAILED
    assert "ask again later" in again.stderr


def test_units_that_were_certified_but_never_settled_are_missing(invoke, node):
    cancelled = job(state="cancelled", settled=5, certified=5, open=0)
    node.answers["job"] = lambda _: cancelled
    assert invoke("job", "results", JOB, "--output", "a").exit_code == ExitCode.FAILED
    retried = job(id=OTHER_JOB, state="completed", units=2, settled=2, open=0)
    node.answers["job"] = lambda _: retried_view(cancelled, [Member(OTHER_JOB, (8, 9))], [retried])
    shown = invoke("job", "watch", JOB)
    assert (shown.exit_code, "7 of 10 units done" in shown.stdout) == (ExitCode.FAILED, True)
    assert "retry again" in shown.stdout


@pytest.mark.parametrize(("state", "volunteers"), [("active", 2), ("completed", 3)])
def test_a_running_task_counts_only_the_volunteers_of_its_open_jobs(state, volunteers) -> None:
    first, last = job(state="completed", volunteers=3), job(state=state, volunteers=2)
    group = JobGroup.of([(JOB, 10), (OTHER_JOB, 10)])
    record = Record("task", "", (Part(JOB, 10), Part(OTHER_JOB, 10)), prepared=True, task=JOB)
    parts = task_view(record, group, [first, last], [0, 0])
    retried = retried_view(first, group.parts[1:], [last])["with_retries"]
    assert parts["volunteers"] == retried["volunteers"] == volunteers
