"""The machine is its owner's: what a volunteer's children may take, and how at once a pause is."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import psutil
import pytest

from tests.e2e.local import affine_model, document, finished, p2pfleet, real_priority
from tests.e2e.small_network import SmallNetwork, Volunteer, cpu_s, small_network
from tests.sandbox.guarded import ended
from tests.support.e2e.jobs import bundle_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PATIENCE_S = 60


@pytest.fixture
def net(tmp_path: Path) -> Iterator[SmallNetwork]:
    """Its publisher is a careless one, which does not run the long units itself."""
    with small_network(tmp_path / "net", checked=False) as network:
        yield network


def long_unit(folder: Path, layers: int = 300) -> tuple[Path, list[Path]]:
    """A job of one unit that computes for some seconds, some milliseconds a layer."""
    model = affine_model(folder / "model.onnx", layers=layers, width=512)
    bundle = folder / "unit.bundle"
    rows = np.random.default_rng(11).standard_normal((1024, 512), np.float32)
    bundle.write_bytes(bundle_of({"x": rows}))
    return model, [bundle]


def begin(
    net: SmallNetwork, unit: tuple[Path, list[Path]], **terms: int
) -> tuple[str, Volunteer, psutil.Process]:
    """Publish a unit and return its job, the first volunteer and the child that computes it.

    The other volunteers stay paused, since two can claim a unit at once.
    """
    first = net.volunteers[0]
    for other in net.volunteers[1:]:
        other.client.call("pause")
    job = net.submit(*unit, **terms)
    return job, first, wait_until("it computes", lambda: first.computing(0.3), PATIENCE_S)


def state_letter(process: psutil.Process) -> str:
    stat = Path(f"/proc/{process.pid}/stat").read_text()
    return stat.rpartition(")")[2].split()[0]


def test_children_have_the_lowest_priority_there_is(tmp_path: Path) -> None:
    with real_priority(), small_network(tmp_path / "net", checked=False) as net:
        volunteer = net.volunteer()
        net.submit(*long_unit(tmp_path))
        child = wait_until("a child computes", volunteer.computing, 300)

        # It lowers its priority during its start, whose CPU time depends on the machine.
        wait_until(
            "it has the lowest priority",
            lambda: (child.nice(), os.sched_getscheduler(child.pid)) == (19, os.SCHED_IDLE),
        )
        assert child.num_threads() == 1
        assert os.sched_getscheduler(volunteer.process.pid) == os.SCHED_OTHER


def test_a_volunteer_of_other_tests_has_the_default_limits_and_normal_priority(
    net: SmallNetwork, tmp_path: Path
) -> None:
    folder = net.volunteer().node.data_dir
    limits = document("status", "--data-dir", folder)["limits"]
    assert limits.pop("disk_used_mb") >= 0
    assert limits == {
        "threads": 1, "memory_mb": 2048, "cpu_percent": 100, "disk_mb": 10240, "unit_cpu_s": 3600,
        "custody_mb": 2560, "custody_used_mb": 0.0, "total_memory_mb": 2048,
    }  # fmt: skip
    shown = p2pfleet("status", "--data-dir", folder).stdout
    assert "2048 MiB and 3600 s per unit, 1 at a time within 2048 MiB, 100 % of the time" in shown

    _, _, child = begin(net, long_unit(tmp_path))
    assert (child.nice(), os.sched_getscheduler(child.pid)) == (
        psutil.Process().nice(),
        os.SCHED_OTHER,
    )


def test_a_pause_freezes_within_a_second_and_others_finish_the_unit(
    net: SmallNetwork, tmp_path: Path, latency
) -> None:
    lease_s = 5
    net.volunteer()
    net.volunteer()
    before = net.records()
    job, paused, child = begin(net, long_unit(tmp_path), lease_s=lease_s)

    # Not by the command: on a busy machine, the unit can end while that starts.
    began = time.monotonic()
    paused.client.call("pause")
    answered = time.monotonic()
    wait_until("it is frozen", lambda: state_letter(child) == "T")
    latency(time.monotonic() - answered, 1)
    print(f"frozen {time.monotonic() - began:.3f} s after the request")
    net.volunteers[1].client.call("resume")

    used = cpu_s(child)
    asleep = time.monotonic()
    while time.monotonic() - asleep < 1:
        if ended(child):
            break
        assert state_letter(child) == "T"
        assert cpu_s(child) == used
        time.sleep(0.05)

    # It renewed its claim for the last time before the pause.
    wait_until("it is killed", lambda: ended(child))
    gone = time.monotonic() - began
    latency(gone, lease_s + 3)
    print(f"killed {gone:.1f} s after the pause, lease {lease_s} s")
    assert finished(net.owner.client, job)["settled"] == 1
    assert paused.children() == []
    assert paused.status()["paused"] is True

    document("resume", "--data-dir", paused.node.data_dir)
    assert net.records().get(paused.peer) == before.get(paused.peer)
    assert paused.status()["paused"] is False


@pytest.mark.long
def test_a_resumed_child_goes_on_where_it_stood(net: SmallNetwork, tmp_path: Path) -> None:
    net.volunteer()
    job, paused, child = begin(net, long_unit(tmp_path), lease_s=30)
    executed = paused.status()["executed"]
    paused.client.call("pause")
    wait_until("it is frozen", lambda: state_letter(child) == "T")
    used = cpu_s(child)
    time.sleep(0.5)
    assert cpu_s(child) == used
    document("resume", "--data-dir", paused.node.data_dir)
    wait_until("it computes again", lambda: ended(child) or cpu_s(child) > used)
    assert finished(net.owner.client, job)["settled"] == 1
    assert paused.status()["executed"] == executed + 1


def run_s(process: psutil.Process) -> float:
    """Processor time used so far, by the scheduler's own count, which is finer than ticks."""
    return int(Path(f"/proc/{process.pid}/schedstat").read_text().split()[0]) / 1e9


@contextmanager
def starving(volunteer: Volunteer) -> Iterator[None]:
    """Stop each of the volunteer's children as soon as it runs, as a busy machine does."""
    before = {child.pid: run_s(child) for child in volunteer.children()}
    done = threading.Event()

    def starve() -> None:
        while not done.wait(0.02):
            for child in volunteer.children():
                with suppress(OSError, psutil.NoSuchProcess):
                    if run_s(child) > before.get(child.pid, 0) + 0.01:
                        os.kill(child.pid, signal.SIGSTOP)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.mark.long
def test_a_wall_limit_on_a_busy_machine_leaves_the_unit_to_others_and_is_no_fault(
    net: SmallNetwork, tmp_path: Path
) -> None:
    busy, idle = net.volunteer(), net.volunteer()
    model, files = long_unit(tmp_path, layers=60)  # 0.3 to 0.8 s, far below the limit
    terms = {"cpu_s": 3, "lease_s": 10}
    idle.client.call("pause")
    # Loading has a longer wall limit than the unit, so an earlier job loads the model.
    row = tmp_path / "row.bundle"
    row.write_bytes(bundle_of({"x": np.ones((1, 512), np.float32)}))
    assert finished(net.owner.client, net.submit(model, [row], **terms))["settled"] == 1
    (warm,) = busy.children()
    before = net.records()
    executed = idle.status()["executed"]

    with starving(busy):
        job = net.submit(model, files, **terms)
        wait_until("the wall limit", lambda: "wall: it took longer than 35000" in busy.node.log())
        idle.client.call("resume")
        assert ended(warm)
        view = finished(net.owner.client, job)

    assert (view["settled"], view["failed"], view["failures"]) == (1, 0, [])
    assert idle.status()["executed"] == executed + 1
    assert net.records().get(busy.peer) == before.get(busy.peer)
    document("pause", "--data-dir", busy.node.data_dir)  # unloads a model that was kept warm
    wait_until("no child is left", lambda: not busy.children(), PATIENCE_S)


def test_a_small_share_of_the_processor_is_kept(net: SmallNetwork, tmp_path: Path) -> None:
    slow = net.volunteer(cpu_percent=20)
    assert slow.status()["limits"]["cpu_percent"] == 20
    job, _, child = begin(net, long_unit(tmp_path, layers=400))
    began, used = time.monotonic(), run_s(child)
    time.sleep(3)
    share = (run_s(child) - used) / (time.monotonic() - began)
    print(f"share {share:.3f}")
    assert 0.02 < share < 0.26
    net.owner.client.call("cancel", job=job)
    wait_until("the child is gone", lambda: ended(child))
