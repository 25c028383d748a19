"""The owner's limits and the service, in a Windows Python."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.programs import running, unique
from tests.support.waiting import wait_until
from tests.windows import wine

pytestmark = pytest.mark.usefixtures("windows")

READINGS = """
import json, subprocess, sys, time
from p2pfleet.adapters.meter import open_meter
from p2pfleet.adapters.telemetry.machine import MachineSource, MachineTelemetry
from p2pfleet.adapters.telemetry.tariff_week import zone_of
from p2pfleet.core.model.energy import DEFAULT_HEAT, HOME
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.system import clocks, cpu_time, processes
import msgspec, psutil

machine = MachineTelemetry(MachineSource(), cpu_time.own_cpu_s)
began = clocks.elapsed_ns(), clocks.awake_s()
while "others_cpu_pct" not in (said := machine.look()):
    time.sleep(0.05)
with subprocess.Popen([sys.executable, "-Sc", "input()"], stdin=subprocess.PIPE) as child:
    running = cpu_time.own_cpu_s()
    processes.lower_priority(child.pid)
    idle = psutil.Process(child.pid).nice() == psutil.IDLE_PRIORITY_CLASS
    child.communicate(b"\\n")
clocks.reload_time_zone()
time.sleep(0.05)
known = [name for name, value in said.items() if value is not None]
print(json.dumps({
    "known": known,
    "lacking": lacking(msgspec.structs.replace(HOME, **DEFAULT_HEAT), known),
    "kept": cpu_time.own_cpu_s() >= running > 0,
    "idle priority": idle,
    "ticks": clocks.elapsed_ns() > began[0] and clocks.awake_s() > began[1],
    "zone": str(zone_of("Europe/Berlin")),
    "meter": open_meter().take().method,
}))
"""


def test_the_default_policy_has_every_reading_that_it_needs() -> None:
    done = wine.run("-c", READINGS)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    known = set(found.pop("known"))
    assert {"is_on_battery", "others_cpu_pct", "idle_s"} <= known
    assert "cpu_celsius" not in known
    assert found == {
        "lacking": [], "kept": True, "idle priority": True, "ticks": True,
        "zone": "Europe/Berlin", "meter": "calibrated",
    }  # fmt: skip


TASK = """
import sys, tempfile
from pathlib import Path
from p2pfleet.system.login import login_item

with tempfile.TemporaryDirectory(" Zo\\xeb & 100%") as folder:
    task = login_item(Path(folder))
    task.name += " (test)"
    task.register(task.definition(Path(sys.executable), ["-m", "nothing", folder]))
    stored = Path("C:/Windows/System32/Tasks", task.name)
    assert "<ExecutionTimeLimit>PT0S<" in stored.read_text("utf-8")  # Wine keeps only settings
    assert task.registered()
    task.remove()
    assert not stored.exists() and not task.registered()
"""


def test_schtasks_stores_and_deletes_the_task() -> None:
    done = wine.run("-c", TASK)
    assert done.returncode == 0, done.stderr


JOB_OBJECTS = """
import psutil, subprocess, sys

PARENT = '''
import subprocess, sys, win32api, win32job
from p2pfleet.system.processes import end_with_parent, limit_self

child = subprocess.Popen([sys.executable, "-Sc", "import time; time.sleep(200)"])
end_with_parent(child.pid)
assert not win32job.IsProcessInJob(win32api.GetCurrentProcess(), None)
limit_self(2**30, 600)
assert win32job.IsProcessInJob(win32api.GetCurrentProcess(), None)
print(child.pid, flush=True)
child.wait()
'''
with subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE) as parent:
    child = psutil.Process(int(parent.stdout.readline()))
    parent.kill()
child.wait(100)
"""


def test_a_child_ends_with_its_killed_parent() -> None:
    done = wine.run("-c", JOB_OBJECTS)
    assert done.returncode == 0, done.stderr


ALL_CORES = """
import os, subprocess, sys, psutil, trio
from p2pfleet.system import browsers, processes, windows

SLEEP = [sys.executable, "-Sc", "import time; time.sleep(200)"]
kernel, told = windows._kernel32(), []
real = kernel.SetProcessInformation

def noting(handle, kind, state, size):
    assert (kind, list(state), size) == (4, [1, 1, 0], 12)
    told.append(sys._getframe(1).f_locals["pid"])  # the handle may not be queried
    return real(handle, kind, state, size)

kernel.SetProcessInformation, processes.ALL_CORES_S = noting, 0.05
sandbox, other = subprocess.Popen(SLEEP), subprocess.Popen(SLEEP)
processes.end_with_parent(sandbox.pid)
code = f"import subprocess; input(); c = subprocess.Popen({SLEEP}); print(c.pid, flush=1); c.wait()"
browser = subprocess.Popen([sys.executable, "-Sc", code], stdin=-1, stdout=-1, bufsize=0)
kill = browsers._put_in_job(browser.pid)

async def main():
    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(processes.keep_on_all_cores)
            while browser.pid not in told:
                await trio.sleep(0.05)
            browser.stdin.write(b"\\n")
            tab = int(browser.stdout.readline())
            while told.count(tab) < 2:
                await trio.sleep(0.05)
            kill()
            assert windows.job_members() == {sandbox.pid}
            nursery.cancel_scope.cancel()

try:
    trio.run(main)
finally:
    other.kill()
assert {os.getpid(), sandbox.pid} <= set(told) and other.pid not in told
assert "--force-high-performance-gpu" in browsers.gpu_flags()
"""


def test_the_node_its_sandboxes_and_later_tabs_are_freed_of_power_throttling() -> None:
    """Wine answers the call with an error, so this shows only which processes get it."""
    done = wine.run("-c", ALL_CORES)
    assert done.returncode == 0, done.stderr


PROGRAMS = """
import sys
from p2pfleet.system.desktop.programs import RunningPrograms, hidden_programs
print(*RunningPrograms().find(sys.argv[1:]), hidden_programs())
"""


def test_a_program_under_wine_is_found_by_its_windows_name(tmp_path) -> None:
    """Inside Wine psutil gets no process's name, so there the search only has to go through."""
    name = unique("A-Long-Game")
    cmd = next(wine.WINE.parent.parent.glob("*/wine/x86_64-windows/cmd.exe"))
    game = shutil.copy(cmd, tmp_path / f"{name}.exe")
    listed = name.lower(), f"{name}.EXE", f"{name}2"
    with running(wine.WINE, game, env=wine.environment()):
        find = [sys.executable, "-c", PROGRAMS, *listed]
        assert wine.run("-c", PROGRAMS, *listed).returncode == 0
        wait_until("it runs", lambda: listed[0] in subprocess.check_output(find, text=True))
        seen = subprocess.check_output(find, text=True).split()
        assert [one for one in listed if one in seen] == list(listed[:2])
