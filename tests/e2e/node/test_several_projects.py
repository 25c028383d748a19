"""One machine in two projects: shares, one set of limits, live changes, and leaving."""

from __future__ import annotations

import contextlib
import time

import numpy as np
import onnx
import psutil
import pytest
from onnx import helper, numpy_helper

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.project.folders import apply_projects, make_place
from tests.e2e.local import affine_model, document, finished, inputs, node, p2pfleet
from tests.e2e.small_network import LOOPBACK, Volunteer, cpu_s, small_network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

WINDOW_S = 120.0
UNITS = 6000
MACHINE_FILES = {
    "VERSION", "energy.json", "heard", "left", "lock", "node.toml", "projects", "timeline.json",
    "traffic.json",
}  # fmt: skip


@contextlib.contextmanager
def two_projects(folder, settings):
    """The networks birds and stars, and a volunteer that joined the second while it ran."""
    home = folder / "home"
    with contextlib.ExitStack() as stack:
        nets, networks = [], []
        for name in ("birds", "stars"):
            parameters = NetworkParameters(name, testnet=True)
            net = stack.enter_context(small_network(folder / name, True, NetworkFile(parameters)))
            nets.append(net)
            entry = net.owner.client.call("status")["addresses"][0]
            networks.append(NetworkFile(parameters, (entry,)))
        make_place(home, networks[0])
        (home / "node.toml").write_text(f'listen = ["{LOOPBACK}"]\nmdns = false\n{settings}')
        process = stack.enter_context(node(home, "run", "--data-dir", home))
        make_place(home, networks[1])
        assert apply_projects(home)
        wait_until("it is in both", lambda: peers(process) == {"birds": 1, "stars": 1})
        yield *nets, Volunteer(process)


def peers(process):
    with contextlib.suppress(P2pfleetError):  # it restarts
        return {one["name"]: one["peers"] for one in process.client.call("status")["projects"]}


def busy(volunteer):
    """The children that hold a model and are not frozen."""
    found = []
    for child in volunteer.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            found += [child] * (child.status() != psutil.STATUS_STOPPED)
    return found


@pytest.mark.long
def test_two_projects_have_one_set_of_limits_and_are_left_one_by_one(tmp_path):
    model = affine_model(tmp_path / "model.onnx", layers=300, width=256)
    (data,) = inputs(tmp_path / "in", 1, rows=64 * 4000, width=256)
    (few,) = inputs(tmp_path / "few", 1, rows=4, width=256)
    settings = "slots = 2\nmemory_mb = 2048\ntotal_memory_mb = 2048\n"
    with two_projects(tmp_path, settings) as (birds, stars, volunteer):
        home, call = volunteer.node.data_dir, volunteer.client.call
        rows = document("project", "share", "STARS", "3", "--data-dir", home)
        assert [one["share"] for one in (*rows, *volunteer.status()["projects"])] == [1, 3, 1, 3]

        def executed():
            return [one["executed"] for one in volunteer.status()["projects"]]

        def both_go_on():
            before = executed()
            wait_until(
                "both get work done", lambda: all(map(int.__gt__, executed(), before, strict=False))
            )

        jobs = [net.submit(model, [data], split="0:64", memory_mb=512) for net in (birds, stars)]
        both_go_on()
        call("pause")
        wait_until("both are paused", lambda: not busy(volunteer))
        call("resume")

        # With one slot, the other project's child stays loaded and frozen, if the memory allows.
        for changes, kept in (({"slots": 1}, 2), ({"slots": 2, "total_memory_mb": 512}, 1)):
            call("configure", **changes)
            both_go_on()
            assert len(volunteer.children()) <= kept + 1, "perhaps one that is ending"
            wait_until(
                "one child computes",
                lambda kept=kept: (len(volunteer.children()), len(busy(volunteer))) == (kept, 1),
            )
        call("configure", total_memory_mb=256)
        wait_until("neither job fits", lambda: not volunteer.children())
        assert "memory" in volunteer.status()["reason"]
        call("configure", total_memory_mb=1024)
        wait_until("two children fit", lambda: len(volunteer.children()) == 2)
        with pytest.raises(P2pfleetError, match="only"):
            call("configure", slots=1000)
        for net, job in zip((birds, stars), jobs, strict=True):
            assert net.owner.client.call("job", job=job)["failed"] == 0
            assert not any(against for _, against in net.records().values())
            net.owner.client.call("cancel", job=job)

        assert p2pfleet("leave", "--data-dir", home).returncode == 2
        (known,) = (one["peer"] for one in stars.owner.client.call("peers"))
        left = document("leave", "birds", "--data-dir", home)
        assert [(one["name"], one["share"]) for one in left["projects"]] == [("stars", 3)]
        wait_until("it is in one", lambda: peers(volunteer.node) == {"stars": 1})
        assert volunteer.status()["peer"] == known
        assert birds.owner.client.call("status")["peers"] == 0
        assert finished(stars.owner.client, stars.submit(model, [few]))["state"] == "completed"

        assert document("leave", "--data-dir", home)["projects"] == []
        assert volunteer.node.process.wait(30) == 0
        assert {one.name for one in home.iterdir()} <= MACHINE_FILES
        assert not list(home.rglob("packs"))


def costly_model(path, layers):
    """Write a model that computes each row 96 times, so that it runs long but loads quickly.

    A project's turn grows with its rival's load time, and a measurement must span many turns.
    """
    model = onnx.load(affine_model(path, layers, width=256))
    graph = model.graph
    graph.initializer.append(numpy_helper.from_array(np.ones((96, 1, 1), np.float32), "ones"))
    graph.node[0].input[0] = "copies"
    graph.node.insert(0, helper.make_node("Add", ["x", "ones"], ["copies"]))
    last = graph.node.pop().input
    graph.node.append(helper.make_node("ReduceMax", last, ["y"], axes=[0], keepdims=0))
    onnx.save(model, path)
    return path


@pytest.mark.long
@pytest.mark.parametrize(("slots", "total_mb", "most"), [(1, 2048, 1), (2, 2048, 2), (2, 512, 1)])
def test_shares_of_three_to_one_hold_within_the_cores_and_the_memory(
    tmp_path, capsys, slots, total_mb, most
):
    quick = costly_model(tmp_path / "quick.onnx", layers=100)
    slow = costly_model(tmp_path / "slow.onnx", layers=600)
    (data,) = inputs(tmp_path / "in", 1, rows=4 * UNITS, width=256)
    settings = f"slots = {slots}\nmemory_mb = {total_mb}\ntotal_memory_mb = {total_mb}\n"
    with two_projects(tmp_path, settings) as (birds, stars, volunteer):
        document("project", "share", "birds", "3", "--data-dir", volunteer.node.data_dir)
        volunteer.client.call("pause")
        birds.submit(quick, [data], split="0:4", memory_mb=512)
        stars.submit(slow, [data], split="0:4", memory_mb=512)
        volunteer.client.call("resume")

        def counts():
            return [(one["used_s"], one["executed"]) for one in volunteer.status()["projects"]]

        wait_until("it works for both", lambda: all(used > 1 and done for used, done in counts()))
        before, first, last, resident_mb = counts(), {}, {}, 0.0
        began = time.monotonic()
        # Shares hold only while both have work, and a fast machine could finish the quick job.
        while time.monotonic() < began + WINDOW_S and counts()[0][1] < 0.9 * UNITS:
            now_mb = 0.0
            for child in volunteer.children():
                with contextlib.suppress(psutil.NoSuchProcess):
                    last[child.pid] = cpu_s(child)
                    first.setdefault(child.pid, last[child.pid])
                    now_mb += child.memory_info().rss / 2**20
            resident_mb = max(resident_mb, now_mb)
            time.sleep(0.1)
        cores = sum(last[pid] - first[pid] for pid in last) / (time.monotonic() - began)
        used, units = ([b[k] - a[k] for a, b in zip(before, counts(), strict=True)] for k in (0, 1))
    with capsys.disabled():
        print(
            f"\n{slots} slots, {total_mb} MiB: {used[0]:.1f} s and {used[1]:.1f} s; layers "
            f"computed {units[0] / 6 / units[1]:.2f} to 1; {cores:.2f} cores; {resident_mb:.0f} MiB"
        )
    assert [one / sum(used) for one in used] == pytest.approx([0.75, 0.25], rel=0.15)
    assert units[1] * 6 / (units[0] + units[1] * 6) == pytest.approx(0.25, rel=0.15)
    assert cores <= most
    assert resident_mb <= total_mb
