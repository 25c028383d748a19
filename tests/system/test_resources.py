"""Cores and memory follow the control group, in the layouts that the kernel documents."""

from __future__ import annotations

import os
from types import SimpleNamespace

import psutil
import pytest

from p2pfleet import system

GIB = 2**30
SERVICE = "cgroup/system.slice/p2pfleet.service"
LAYOUTS = {
    "no cgroups": ({}, 16, 64, 60),
    "version 2, unlimited": (
        {"proc/self/cgroup": "0::/", "cgroup/cpu.max": "max 100000", "cgroup/memory.max": "max"},
        16, 64, 60,
    ),
    "a service whose slice has the lower quota": (
        {
            "proc/self/cgroup": "0::/system.slice/p2pfleet.service",
            "cgroup/system.slice/cpu.max": "150000 100000",
            f"{SERVICE}/cpu.max": "400000 100000",
            f"{SERVICE}/memory.max": 4 * GIB,
            f"{SERVICE}/memory.current": 3 * GIB,
            f"{SERVICE}/memory.stat": f"anon {GIB}\ninactive_file {2 * GIB}",
        },
        2, 4, 3,
    ),
    "a version 1 container, which sees only its own group": (
        {
            "proc/self/cgroup": "5:memory:/docker/ab\n3:cpu,cpuacct:/docker/ab",
            "cgroup/cpu/cpu.cfs_quota_us": 50000,
            "cgroup/cpu/cpu.cfs_period_us": 100000,
            "cgroup/memory/memory.limit_in_bytes": 2 * GIB,
            "cgroup/memory/memory.usage_in_bytes": GIB,
        },
        1, 2, 1,
    ),
    "version 1, unlimited": (
        {
            "proc/self/cgroup": "5:memory:/\n3:cpu:/",
            "cgroup/cpu/cpu.cfs_quota_us": -1,
            "cgroup/cpu/cpu.cfs_period_us": 100000,
            "cgroup/memory/memory.limit_in_bytes": 9223372036854771712,
        },
        16, 64, 60,
    ),
}  # fmt: skip


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Give a host of 16 cores and 64 GiB these kernel files."""
    monkeypatch.setattr(system, "PROC", tmp_path / "proc")
    monkeypatch.setattr(system, "CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16))
    host = SimpleNamespace(total=64 * GIB, available=60 * GIB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: host)

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    return write


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_tightest_limit_applies(machine, name):
    files, cores, total, available = LAYOUTS[name]
    machine(files)
    assert system.usable_cores() == cores
    assert system.usable_memory() == (total * GIB, available * GIB)


def test_a_kernel_without_the_memory_controller_is_told_from_a_container_without_it(machine):
    machine({"cgroup/cgroup.controllers": "cpu memory pids"})
    assert not system.memory_limits_ignored()
    machine({"cgroup/cgroup.controllers": "cpu pids"})
    assert system.memory_limits_ignored()
    machine({"cgroup/cgroup.type": "domain"})
    assert not system.memory_limits_ignored()
    machine({"proc/cmdline": "quiet cgroup_disable=memory"})
    assert system.memory_limits_ignored()
