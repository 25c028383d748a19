"""Giving way across control groups and sessions. The layouts are those of systemd and Docker."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2pfleet import system
from p2pfleet.system import browsers, cpu_time
from p2pfleet.system.linux import cpu_groups
from p2pfleet.system.processes import lower_priority
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

CRON, UNIT = "0::/system.slice/cron.service", "0::/p2pfleet.service"
USERS = "0::/user.slice/user-1000.slice/user@1000.service/p2pfleet.service"
LAYOUTS = {
    "cron": (CRON, {"system.slice/cpu.weight": 100}, "competes"),
    "cron before the first login": (CRON, {"system.slice/cpu.stat": ""}, "competes"),
    "no CPU controller": (
        CRON, {"system.slice/cpu.stat": "", "cgroup.controllers": "cpuset memory"}, "yields",
    ),
    "a user's unit": (
        USERS, {"user.slice/cpu.weight": 100, f"{USERS[4:]}/cpu.weight": 5}, "competes",
    ),
    "a system unit": (UNIT, {"p2pfleet.service/cpu.weight": 5}, "yields"),
    "a heavier one": (UNIT, {"p2pfleet.service/cpu.weight": 20}, "competes"),
    "an idle one": (
        UNIT, {"p2pfleet.service/cpu.weight": 100, "p2pfleet.service/cpu.idle": 1}, "yields",
    ),
    "version 1": ("4:cpu,cpuacct:/a/b\n0::/", {"cpu/a/cpu.shares": 1024}, "competes"),
    "version 1, light": ("4:cpu,cpuacct:/a\n0::/b", {"cpu/a/cpu.shares": 51}, "yields"),
    "the root of version 1": (
        f"4:cpu:/\n{CRON}", {"cpu/cpu.shares": 1024, "cpu/release_agent": ""}, "yields",
    ),
    "no systemd": ("0::/", {"cgroup.procs": 1}, "yields"),
    "a container": ("0::/", {"cgroup.type": "domain", "cpu.weight": 100}, "allotted"),
    "a container of version 1": ("4:cpu:/docker/ab", {"cpu/cpu.shares": 1024}, "allotted"),
    "one with a namespace": ("4:cpu:/", {"cpu/cpu.shares": 1024}, "allotted"),
    "one with the host's groups": ("0::/pods/first", {"pods/cpu.weight": 100}, "allotted"),
}  # fmt: skip


def standing(folder: Path, monkeypatch, own: str, files: dict) -> str:
    monkeypatch.setenv("P2PFLEET_TEST_REAL_PRIORITY", "1")
    monkeypatch.setattr(system, "PROC", folder / "proc")
    monkeypatch.setattr(system, "CGROUPS", folder)
    usual = {"proc/1/cgroup": "0::/pods/first", "cgroup.controllers": "cpuset cpu memory"}
    for name, text in {"proc/self/cgroup": own, **usual, **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{text}\n")
    return cpu_groups.cpu_standing()


@pytest.mark.parametrize("name", LAYOUTS)
def test_only_the_top_level_group_decides(name, tmp_path, monkeypatch):
    own, files, expected = LAYOUTS[name]
    assert standing(tmp_path, monkeypatch, own, files) == expected


@pytest.mark.parametrize("variable", ["SLURM_JOB_ID", "PBS_JOBID", "_CONDOR_SCRATCH_DIR"])
def test_a_batch_job_keeps_what_it_was_allotted(variable, tmp_path, monkeypatch):
    monkeypatch.setenv(variable, "7")
    assert standing(tmp_path, monkeypatch, *LAYOUTS["cron"][:2]) == "allotted"


@pytest.mark.parametrize(
    ("policy", "is_own", "elsewhere", "counts"),
    [("IDLE", 0, 0, False), ("OTHER", 0, 0, True), ("IDLE", 1, 0, True), ("IDLE", 0, 1, True)],
)
def test_another_nodes_units_are_no_load(policy, is_own, elsewhere, counts, tmp_path, monkeypatch):
    """What is left out must be neither the node's own time nor that of other cores."""
    with subprocess.Popen([sys.executable, "-c", "print(); input()"], stdin=-1, stdout=-1) as other:
        other.stdout.readline()
        os.sched_setscheduler(other.pid, getattr(os, f"SCHED_{policy}"), os.sched_param(0))
        (tmp_path / str(other.pid)).mkdir()
        (tmp_path / "stat").write_text("cpu0 0 1000 0 0 0 0 0 0")
        monkeypatch.setattr(cpu_time, "PROC", tmp_path)
        monkeypatch.setattr(cpu_time, "_IDLE_PRIORITY", cpu_time.IdlePriorityTime())
        monkeypatch.setattr(cpu_time, "_family", lambda _: [other.pid] * is_own)
        monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {elsewhere if pid else 0})
        found = cpu_time.usable_core_times()
        other.communicate(b"\n")
    assert (found.busy_s == found.total_s) == counts


def session_nice(pid: int) -> int:
    """The file is empty for a process that is still in the session of the system's start."""
    return int((Path(f"/proc/{pid}/autogroup").read_text().split() or [0])[-1])


@pytest.mark.skipif(not os.path.exists("/proc/self/autogroup"), reason="needs autogroups")
def test_a_browsers_session_yields_and_a_shared_session_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFLEET_TEST_REAL_PRIORITY", "1")
    before = session_nice(os.getpid())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        lower_priority(child.pid)
        assert (psutil.Process(child.pid).nice(), session_nice(os.getpid())) == (19, before)
    (program := tmp_path / "browser").write_text("#!/bin/sh\nexec sleep 600\n")
    program.chmod(0o755)
    browser = browsers.start_browser(str(program), [], {})
    try:
        wait_until("its session yields", lambda: session_nice(browser.process.pid) == 19, 5)
    finally:
        browser.kill()
        browser.process.wait()
        for pipe in (browser.commands, browser.replies, browser.errors):
            pipe.close()
