"""A computer room for two nights: workers behind one NAT, with one home folder and no privileges.

Each machine has its own host name, processes and mount of the home folder. The mounts are made by
bindfs, so that locks and caches are not shared between machines, as on NFS with ``nolock``.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.network_file import load_network
from p2pfleet.node.data_dir import profile_file
from p2pfleet.node.workers.pool import Report, pool_for, report_of
from p2pfleet.testnet.netns import Host, Internet
from tests.e2e.hosts import wants_hosts
from tests.e2e.local import COMMAND, affine_model
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    wants_hosts,
    pytest.mark.skipif(not shutil.which("bindfs"), reason="needs bindfs"),
]

USER, WIDTH, ROWS_A_WORKER = 65534, 768, 40
DATA = ".local/share/p2pfleet"
MACHINE = 'hostname "$1" && bindfs "$2" "$3" && shift 3 && "$@"'


class Room:
    def __init__(self, folder: Path, internet: Internet, stack: ExitStack, count: int) -> None:
        self.folder, self._stack = folder, stack
        for name in ("", "owner", "export", "home"):
            (folder / name).mkdir(exist_ok=True)
            os.chown(folder / name, USER, USER)
        self.server, self.router = internet.host("owner"), internet.router("router")
        self.machines = [internet.host(f"pc{n}", behind=self.router) for n in range(count)]

    def _as_user(self, home: str, line: str) -> list[str]:
        return [
            "setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "env", "-i",
            f"HOME={self.folder / home}", f"PYTHONPATH={os.environ['PYTHONPATH']}",
            "ORT_DISABLE_TELEMETRY=1", "SLURM_CPUS_PER_TASK=1", *COMMAND, *line.split(),
        ]  # fmt: skip

    def owner(self, line: str) -> Any:
        command = self.server.command(self._as_user("owner", f"{line} --json"))
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def start(self, host: Host, name: str, line: str) -> subprocess.Popen[bytes]:
        command = self._as_user("owner", line)
        if host is not self.server:
            apart = ["unshare", "-umpf", "--mount-proc", "--kill-child", "sh", "-c", MACHINE, "-"]
            # Otherwise the owner and the emulated switch get only a worker's share of the CPU.
            command = ["nice", *apart, name, "export", "home", *self._as_user("home", line)]
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                host.command(command), cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log,
                stderr=log,
            )  # fmt: skip
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def open(self) -> None:
        """Start the project, with an invitation that has one use for each machine."""
        count = len(self.machines)
        (self.folder / "about.md").write_text("Coding of interviews.\n")
        affine_model(self.folder / "model.onnx", layers=40, width=WIDTH)
        self.owner(
            "project new Lab --closed --no-upnp --about about.md --contact lab@example.org "
            f"--host {self.server.ip}"
        )
        if count > 3:
            self.allow_for_shared_cores()
        self.start(self.server, "owner", "run")
        wait_until("the owner runs", lambda: "listening" in (self.folder / "owner.log").read_text())
        self.owner(f"network invite --uses {count} --output invitation")

    def allow_for_shared_cores(self) -> None:
        """Lengthen the timeouts, as the manual advises for many nodes on one machine."""
        owner = self.folder / "owner" / DATA
        pool = pool_for(self.folder / "export" / DATA, load_network(owner / "network.toml"))
        pool.mkdir(parents=True)
        shutil.copy(profile_file("worker"), pool)
        for file in (owner / "node.toml", pool / "node.toml"):
            file.write_text(f"timeout_multiplier = 5\n{file.read_text()}")
        for path in (self.folder / "export").rglob("*"):
            os.chown(path, USER, USER)

    def folders(self) -> list[Path]:
        return sorted(self.folder.glob(f"export/{DATA}/workers/*/[0-9]*"))

    def reports(self) -> list[Report]:
        return list(map(report_of, self.folders()))

    def models(self) -> list[tuple[int, int]]:
        """Identify each worker's file of the model. A download would make a new one."""
        files = (file.stat() for one in self.folders() for file in one.glob("packs/blobs/*/*/*"))
        size = (self.folder / "model.onnx").stat().st_size
        return [(one.st_ino, one.st_mtime_ns) for one in files if one.st_size == size]

    def night(self, number: int) -> dict[str, str]:
        """Start all workers at once, run a job, and return the members' machines by peer id."""
        count = len(self.machines)
        line = (
            f"join invitation --agree --start --profile worker --exit-when-idle {30 + 3 * count}s"
        )
        names = [f"night{number}-pc{n}" for n in range(count)]
        workers = [self.start(*one, line) for one in zip(self.machines, names, strict=True)]
        client = ControlClient(self.folder / "owner" / DATA, 60)

        def connected() -> bool:
            assert [one.poll() for one in workers] == [None] * count
            return bool(client.call("status")["peers"] == count) and {
                one.machine for one in self.reports()
            } == set(names)

        wait_until("all workers are connected", connected, 900)
        rows = np.random.default_rng(number).random((ROWS_A_WORKER * count, WIDTH), np.float32)
        np.save(self.folder / "x.npy", rows)
        self.owner(
            f"submit model.onnx x.npy --split 0:1 --private --own-cores 0 --output {number}.npz "
            f"--quorum {min(2, count)} --batch 5"  # several batches for each worker
        )
        (wanted,) = onnxruntime.InferenceSession(self.folder / "model.onnx").run(None, {"x": rows})
        with np.load(self.folder / f"{number}.npz") as results:
            np.testing.assert_allclose(results["y"], wanted, atol=1e-3)
        assert [one.wait(900) for one in workers] == [0] * count
        executed = [one.executed for one in self.reports()]
        print(f"night {number}: units by worker: {executed}")
        assert (len(executed), all(executed)) == (count, True)
        assert not any(one.jobs for one in self.reports())
        assert [len(list(one.glob("packs/blobs/*/*/*"))) for one in self.folders()] == [1] * count
        members = self.owner("network members list")["members"]
        machines = {one["peer"]: one.get("machine") for one in members if one["how"] == "invited"}
        assert set(machines.values()) == set(names)
        return machines


@pytest.fixture(params=[3, 30], ids=["three", "thirty"])
def room(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Room]:
    # Only root can enter tmp_path.
    with tempfile.TemporaryDirectory() as folder, Internet() as internet, ExitStack() as stack:
        yield Room(Path(folder), internet, stack, request.param)
        for log in Path(folder).glob("*.log"):
            shutil.copy(log, tmp_path)


def test_all_workers_compute_and_the_second_night_costs_no_invitation_and_no_download(
    room: Room,
) -> None:
    room.open()
    first, models = room.night(1), room.models()
    assert (len(models), len(set(models))) == (len(room.machines), 1)
    assert room.night(2).keys() == first.keys()
    assert room.models() == models


@pytest.mark.parametrize("room", [1], indirect=True)
def test_after_a_power_cut_another_machine_continues_with_the_same_identity(room: Room) -> None:
    room.open()
    lost = room.start(room.machines[0], "lost", "join invitation --agree --start --profile worker")
    wait_until("it is admitted", lambda: [one.membership for one in room.reports()] == ["member"])
    lost.kill()
    lost.wait()
    (before,) = room.reports()
    (token,) = room.folders()[0].glob("lease/*")
    token.rename(token.with_name("held_another-kernel_1"))  # namespaces share the boot id
    assert list(room.night(1)) == [before.peer]
    assert "Waiting up to 90 s" in (room.folder / "night1-pc0.log").read_text()
