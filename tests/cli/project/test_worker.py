"""``join --profile worker`` and the commands for workers, up to the start of the node."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from p2pfleet.core.model.energy import Order
from p2pfleet.node.agreement import sandbox_check
from p2pfleet.node.notices import join_remedy
from p2pfleet.node.workers.pool import Report, order_file, report_file
from tests.cli.conftest import document
from tests.support.cli.machine import machine, started, used

__all__ = ["started"]

LINE = ("--agree", "--start", "--profile", "worker")


def invite(invoke, name: str, *owner: str) -> str:
    assert invoke("network", "create", f"{name}.toml", "--name", name, "--closed", *owner).stdout
    return document(invoke("network", "invite", f"{name}.toml", "--json", *owner))["invitation"]


@pytest.fixture
def invitation(invoke) -> str:
    return invite(invoke, "lab", "--data-dir", "owner")


def test_each_start_has_its_own_size_and_the_pools_settings(
    invoke, invitation, started, monkeypatch
):
    machine(monkeypatch, 64, 256)
    assert "owner sees this machine's name" in " ".join(
        invoke("join", invitation, *LINE).stderr.split()
    )
    file = started[0].data_dir.parent / "node.toml"
    file.write_text(file.read_text().replace("disk_mb = 10240", "disk_mb = 512"))
    machine(monkeypatch, 2, 4)
    invoke("run", "--profile", "worker")
    first, second = started
    assert (used(first), used(second)) == ((64, 196_608), (2, 3072))
    assert (second.data_dir, second.disk_mb, second.display_name) == (first.data_dir, 512, "")
    assert (second.energy.max_others_cpu_pct, second.energy.dwell_s) == (None, 0)


@pytest.mark.parametrize("in_file", [False, True])
def test_the_variable_is_read_and_not_passed_on(invoke, invitation, started, monkeypatch, in_file):
    Path("secret").write_text(f"{invitation}\r\n", encoding="utf-16")
    monkeypatch.setenv("P2PFLEET_INVITATION", "secret" if in_file else f" {invitation}\n")
    done = invoke("join", *LINE)
    assert (done.exit_code, len(started)) == (0, 1)
    assert "P2PFLEET_INVITATION" not in os.environ
    assert invitation[-20:] not in done.output


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("--agree", "P2PFLEET_INVITATION"),
        ("{} --profile worker --start", "--agree"),
        ("{} --agree --for 8h", "need --start"),
        ("{} --agree --start --exit-when-idle 10", "a form like 2h"),
    ],
)
def test_an_incomplete_line_changes_nothing(invoke, invitation, home, line, remedy) -> None:
    done = invoke("join", *line.format(invitation).split())
    assert (done.exit_code, remedy in done.stderr, home.exists()) == (2, True, False)


@pytest.mark.parametrize("lacks", ["--mem", "--trust"])
def test_a_worker_that_cannot_compute_does_not_start(
    invoke, invitation, started, monkeypatch, lacks
):
    if lacks == "--mem":
        monkeypatch.setenv("SLURM_MEM_PER_NODE", "500")
    else:
        monkeypatch.setattr(sandbox_check, "native_grade", lambda: "C")
        monkeypatch.setattr(
            sandbox_check, "check_sandbox", lambda _: sandbox_check.SandboxCheck("C.")
        )
    done = invoke("join", invitation, *LINE)
    assert (done.exit_code, started) == (1, [])
    assert lacks in done.stderr.partition("error: this worker can compute nothing")[2]


def test_projects_have_separate_workers_and_are_left_separately(invoke, invitation, started):
    for one in (invitation, invite(invoke, "zoo", "--data-dir", "other")):
        invoke("join", one, *LINE)
    assert "2 projects" in invoke("run").stderr
    assert document(invoke("leave", "lab", "--json"))["stopping"] == 0
    (row,) = document(invoke("status", "--json"))["workers"]
    assert (row["folder"], row["running"]) == (str(started[1].data_dir), False)


def test_workers_leave_the_node_of_the_data_folder_alone(invoke, invitation, home, started):
    invoke("join", invitation, "--agree")
    before = {one: one.read_bytes() for one in home.iterdir() if one.is_file()}
    invoke("join", invitation, *LINE)
    assert {one: one.read_bytes() for one in home.iterdir() if one.is_file()} == before
    assert f"pause --data-dir {home / 'workers'}" in invoke("pause").stderr
    paused = document(invoke("pause", "--json", "--data-dir", home / "workers"))
    assert paused["pools"] == [str(started[0].data_dir.parent)]


def test_a_second_job_without_the_profile_does_not_restart_the_first(
    invoke, invitation, home, monkeypatch
):
    invoke("join", invitation, "--agree")
    monkeypatch.setattr("p2pfleet.node.project.folders.reload_network", lambda _: True)
    monkeypatch.setattr("p2pfleet.node.project.folders.apply_projects", pytest.fail)
    done = invoke("join", invitation, "--agree", "--start", "--for", "1h")
    assert done.exit_code == 1
    assert "already running" in done.stderr


@pytest.mark.parametrize(
    "name", ["nope.invitation", "jobs/lab.invitation", "invitation", "lab.inv"]
)
def test_a_missing_invitation_file_is_not_taken_for_a_website(invoke, name):
    assert f"there is no file {name}" in invoke("join", name, "--agree").stderr


def test_an_empty_invitation_file_is_named(invoke, tmp_path):
    (tmp_path / "empty").write_text("\n")
    assert "is empty" in invoke("join", tmp_path / "empty", "--agree").stderr


def test_a_pause_ends_with_leaving(invoke, invitation, started):
    invoke("join", invitation, "--agree", "--start", "--profile", "worker")
    order = order_file(started[0].data_dir.parent)
    invoke("pause")
    assert order.load() == Order("pause", None)
    invoke("leave")
    assert order.load() == Order("auto", None)


def test_status_names_a_killed_worker_that_may_hold_data(invoke, invitation, started):
    invoke("join", invitation, "--agree", "--start", "--profile", "worker")
    folder = started[0].data_dir
    report_file(folder).save(Report(state="computing", jobs=1, at_ms=time.time_ns() // 10**6))
    (folder / "lock").write_text(f"{2**22 + 1}\n")  # above every process id
    (shown,) = document(invoke("status", "--json"))["workers"]
    assert (shown["running"], "may still hold" in shown["state"]) == (False, True)
    assert "repeat the 'join' line" in join_remedy(folder)
