"""10,000 jobs from 500 keys at a real volunteer, against the limits of ``protocol/jobs.md``."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio
from libp2p.peer.peerinfo import info_from_p2p_addr
from multiaddr import Multiaddr

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.adapters.store.database import read_only
from p2pfleet.core.effects import CloseJob, SaveJob, Write
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.state.node.job_registry import ENDED_MAX, JOBS_MAX
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Closure, Deliver, Sync, Synced
from p2pfleet.core.wire.names import BLOB_PROTOCOL, FRAME_PROTOCOL
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.system.signals import KILL
from p2pfleet.testnet.project import make_project, start_owner
from tests.e2e.hostile_peer import Hostile, framed
from tests.e2e.local import affine_model, document, inputs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

JOBS, CONNECTIONS, UNITS = 10_000, 4, 12
KEYS = [Signer(sha256(b"flood %d" % number)) for number in range(500)]
MEMORY_MB, DISK_MB = 32, 24
"""The stated limits on what 10,000 ordinary jobs add to a node."""
MARK = JobId(sha256(b"the end of a flood"))


class Flooder(Hostile):
    """Delivers its part of the jobs, and answers no request for a blob."""

    def __init__(self, number: int, status: dict[str, Any], cancel: bool) -> None:
        super().__init__(
            {"seed": f"{number} {cancel}", "kind": "", "network": status["network"]["id"]}
        )
        self.target = info_from_p2p_addr(Multiaddr(status["addresses"][0]))
        self.cancel, self.handled, self.done = cancel, trio.Event(), trio.Event()
        self.host.set_stream_handler(FRAME_PROTOCOL, self._await_mark)
        self.host.set_stream_handler(BLOB_PROTOCOL, self._stall)

    async def _stall(self, stream: Any) -> None:
        await trio.sleep_forever()

    async def _await_mark(self, stream: Any) -> None:
        mark, data = encode(Synced(MARK, 0, None)), b""
        while part := await stream.read(65536):
            data = data[1 - len(mark) :] + part
            if mark in data:
                self.handled.set()

    async def flood(self, leave: trio.Event) -> None:
        """A stream is handled in order, so the answer to a Sync shows that all before it was."""
        async with self.host.run(listen_addrs=[]):
            await self.host.connect(self.target)
            stream = await self._greeted(self.target.peer_id)
            for number in range(JOBS // CONNECTIONS):
                self.signer = key = KEYS[number % len(KEYS)]
                bodies = [self.manifest()]
                if self.cancel:
                    closure = Closure(self.network, bodies[0].hash, key.peer, False, 1)
                    bodies.append(key.seal(closure))
                await stream.write(b"".join(framed(encode(Deliver(one))) for one in bodies))
                if (number + 1) % 100 == 0:
                    self.handled = trio.Event()
                    await stream.write(framed(encode(Sync(MARK, 0, 0))))
                    await self.handled.wait()
            self.done.set()
            await leave.wait()


async def flood(volunteer: ControlClient, cancel: bool, meanwhile: Callable[[], None]) -> None:
    """Return when the volunteer has handled every job, and ``meanwhile`` has returned."""
    status, leave = volunteer.call("status"), trio.Event()
    flooders = [Flooder(number, status, cancel) for number in range(CONNECTIONS)]
    with trio.fail_after(900):
        async with trio.open_nursery() as nursery:
            for one in flooders:
                nursery.start_soon(one.flood, leave)
            await trio.to_thread.run_sync(meanwhile)
            for one in flooders:
                await one.done.wait()
            leave.set()


class Fleet:
    """One volunteer and one publisher, and the volunteer's peak use of memory and disk."""

    def __init__(self, network: LocalNetwork, folder: Path) -> None:
        self.network, self.folder = network, network.folder(0)
        self.volunteer, self.publisher = (ControlClient(network.folder(n), 120) for n in (0, 1))
        self.model = affine_model(folder / "model.onnx")
        self.files = [str(path) for path in inputs(folder / "in", UNITS)]
        self.memory_mb = self.disk_mb = 0.0

    def status(self) -> Any:
        """Return the volunteer's status, and update the peaks."""
        process = psutil.Process(self.volunteer.call("ping")["pid"])
        self.memory_mb = max(self.memory_mb, process.memory_info().rss / 2**20)
        files = (*self.folder.glob("*.*"), *self.folder.glob("packs/*.*"))
        sizes = [path.stat().st_size for path in files if path.suffix != ".tmp" and path.exists()]
        self.disk_mb = max(self.disk_mb, sum(sizes) / 2**20)
        return self.volunteer.call("status")

    def submit(self, name: str) -> str:
        how = {"model": str(self.model), "inputs": self.files, "batch": 1, "quorum": 1}
        return str(self.publisher.call("submit", name=name, **how)["job"])

    def complete(self, job: str) -> None:
        def view() -> Any:
            self.status()
            return self.publisher.call("job", job=job)

        wait_until("the honest job completes", lambda: view()["state"] == "completed", 600)
        assert (view()["settled"], view()["votes"]) == (UNITS, UNITS)

    def rows(self, table: str = "jobs") -> int:
        with closing(read_only(self.folder / "node.sqlite")) as connection:
            return int(connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


@pytest.fixture
def fleet(tmp_path: Path, project: bool) -> Iterator[Fleet]:
    network, signals = LocalNetwork(tmp_path / "net", lambda _: None), Interruptions()
    try:
        if project:
            make_project(network, 1, name="Flooded", page="http://127.0.0.1:8742")
        network.up(1, 0, signals, while_we_live=True, slow_s=1.0)
        if project:
            start_owner(network, signals)
        else:
            network.add_publisher(signals)
        yield Fleet(network, tmp_path)
    finally:
        network.down(signals)


@pytest.mark.parametrize("project", [True, False], ids=["project", "open"])
def test_honest_jobs_complete_in_a_flood_that_stays_within_the_limits(
    fleet: Fleet, project: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    fleet.complete(fleet.submit("warm-up"))
    memory_mb, disk_mb, began = fleet.memory_mb, fleet.disk_mb, time.monotonic()
    for cancel in (True, False):
        before = fleet.submit(f"before {cancel}")
        wait_until("the volunteer works", lambda: fleet.status()["works_on"])
        received = fleet.status()["traffic"]["received"]

        def meanwhile(before: str = before, received: int = received) -> None:
            wait_until(
                "the flood has begun",
                lambda: fleet.status()["traffic"]["received"] > received + 2 * JOBS_MAX,
            )
            during = fleet.submit(f"during {received}")
            fleet.complete(before)
            fleet.complete(during)

        trio.run(flood, fleet.volunteer, cancel, meanwhile)
        assert fleet.status()["traffic"]["received"] - received > JOBS * (1 + cancel)
    fleet.complete(fleet.submit("after"))
    status, honest = fleet.status(), 6
    assert status["executed"] == honest * UNITS, "no unit was lost and executed again"
    assert fleet.volunteer.call("bans") == []
    open_jobs, rows = status["jobs"]["active"], fleet.rows()
    if project:
        assert (open_jobs, rows) == (0, honest)
        assert "manifest handed on" not in status["traffic"]["kinds"]
    else:
        assert JOBS_MAX - honest <= open_jobs <= JOBS_MAX
        assert rows <= JOBS_MAX + ENDED_MAX + honest
    fleet.network.restart(0, Interruptions())
    wait_until("the volunteer is back", lambda: fleet.network.ask(0, "status"))
    fleet.complete(fleet.submit("after a restart"))
    assert fleet.rows() <= (honest + 1 if project else JOBS_MAX + ENDED_MAX + honest + 1)
    with capfd.disabled():
        print(
            f"\n{open_jobs} open jobs, {rows} stored; memory {memory_mb:.0f} to "
            f"{fleet.memory_mb:.0f} MiB; disk {disk_mb:.1f} to {fleet.disk_mb:.1f} MiB; "
            f"{time.monotonic() - began:.0f} s"
        )
    assert fleet.memory_mb - memory_mb <= MEMORY_MB
    assert fleet.disk_mb - disk_mb <= DISK_MB


@pytest.mark.parametrize("project", [True])
def test_a_job_waits_with_a_reason_while_its_publisher_is_not_listed(fleet: Fleet) -> None:
    home = fleet.network.folder(1)
    colleague = ControlClient(fleet.network.folder(fleet.network.add_publisher(Interruptions())))
    peer, fleet.publisher = colleague.call("status")["peer"], colleague
    document("project", "update", "--publisher", peer, "--data-dir", home)
    job = fleet.submit("of a colleague")
    wait_until("the volunteer has answered", lambda: colleague.call("job", job=job)["votes"])
    fleet.volunteer.call("pause")
    document("project", "update", "--remove-publisher", peer, "--data-dir", home)
    wait_until("the volunteer drops the job", lambda: fleet.status()["jobs"] == {"active": 0})
    fleet.volunteer.call("resume")
    wait_until("its status says why", lambda: "project's publishers" in fleet.status()["reason"])
    wait_until(
        "the colleague is told why",
        lambda: "not one of the project's publishers" in colleague.call("job", job=job)["reason"],
    )
    document("project", "update", "--publisher", peer, "--data-dir", home)
    fleet.complete(job)
    assert fleet.volunteer.call("bans") == colleague.call("bans") == []


@pytest.mark.parametrize("project", [True, False], ids=["project", "open"])
def test_a_start_cleans_a_store_that_kept_a_flood(fleet: Fleet, project: bool) -> None:
    fleet.complete(fleet.submit("earlier"))
    wait_until("the receipt is stored", lambda: fleet.rows("receipts"))
    maker = Hostile({"seed": "", "kind": "", "network": fleet.status()["network"]["id"]})
    writes: list[Write] = []
    for number in range(JOBS):
        maker.signer = KEYS[number % len(KEYS)]
        sealed = maker.manifest()
        writes += [SaveJob(sealed.hash, sealed, False), CloseJob(sealed.hash, "cancelled", None)]
    fleet.network.signal(0, KILL)
    wait_until("the volunteer is gone", lambda: fleet.network.ask(0, "status") is None)
    path = fleet.folder / "node.sqlite"
    with closing(SqliteStore.open(path)) as store:
        store.apply(writes)
    assert path.stat().st_size > 4 * 2**20
    fleet.network.restart(0, Interruptions())
    wait_until("the volunteer is back", lambda: fleet.network.ask(0, "status"), 600)
    assert fleet.rows() == (1 if project else ENDED_MAX + 1)
    assert path.stat().st_size < 2**19
    assert fleet.rows("receipts") == 1
