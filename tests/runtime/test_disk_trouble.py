"""A disk that takes no writes: nothing is announced, nothing lost, and it goes on by itself."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.core import events as ev
from p2pfleet.core.effects import Execute, PeerTarget, SaveFrame, SetPaused, Write
from p2pfleet.core.errors import DiskTrouble
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.durable_file import explain_os_error
from p2pfleet.runtime.crypto.signing import open_sealed
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from tests.core import samples
from tests.runtime.signed_bodies import NETWORK, PAULA, WALL_MS, manifest
from tests.runtime.workbench import JOB, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.core.hosts import hosting
from tests.support.runtime.power import StandingClock
from tests.support.waiting import until

FAULTS = {errno.ENOSPC: "full", errno.EDQUOT: "full", errno.EROFS: "read-only", errno.EIO: "failed"}


class BadDisk:
    """Fails with ``fault`` as long as there is one, and counts the attempts."""

    def __init__(self, fault: int | None) -> None:
        self.fault = fault
        self.attempts = 0
        self.tried = trio.Event()

    def touch(self) -> None:
        self.attempts += 1
        fault = self.fault  # the test may mend the disk meanwhile
        if fault is not None:
            trio.from_thread.run_sync(self.tried.set)
            raise explain_os_error(OSError(fault, "no"), Path("/somewhere/node.sqlite"))


class BadStore(BadDisk):
    """A store on such a disk."""

    def __init__(self, store: SqliteStore, fault: int | None) -> None:
        super().__init__(fault)
        self.store = store

    def apply(self, writes: Sequence[Write]) -> None:
        self.touch()
        self.store.apply(writes)


class Wires:
    """A network in which nothing but gossip and being alone is looked at."""

    def __init__(self) -> None:
        self.announced: list[bytes] = []
        self.alone: list[bool] = []
        self.gossiped = trio.Event()

    async def announce(self, data: bytes) -> None:
        self.announced.append(data)
        self.gossiped.set()

    def hold_off(self, alone: bool) -> None:
        self.alone.append(alone)

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        assert not wants

    def watch(self, peers: Sequence[PeerId]) -> None:
        assert not peers


class Orders:
    """A executor that only writes down when it is to stand still."""

    def __init__(self) -> None:
        self.paused: list[bool] = []

    def act(self, effect: Any) -> None:
        if isinstance(effect, SetPaused):
            self.paused.append(effect.paused)


@pytest.mark.parametrize(("fault", "word"), FAULTS.items())
def test_what_is_not_durable_is_not_announced_and_is_once_there_is_room(
    tmp_path: Path, fault: int, word: str
) -> None:
    @guarded()
    async def body() -> None:
        real = SqliteStore.open(tmp_path / "node.sqlite")
        store, wires, orders = BadStore(real, None), Wires(), Orders()
        disk = DiskWatch(every_s=0.05)
        node = Node.create(PAULA.peer, NETWORK, 0, (), Consent(Capability("A", b"", "1.32.0")))
        driver = Driver(
            node,
            store=store,  # type: ignore[arg-type]
            network=wires,  # type: ignore[arg-type]
            executor=orders,  # type: ignore[arg-type]
            signer=PAULA,
            clock=StandingClock(),
            disk=disk,
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(driver.run)
            await nursery.start(disk.run, driver.submit)
            await driver.carry_out(ev.Started(1, WALL_MS, "test", (), bytes(32)))
            await driver.carry_out(ev.RestoreFinished())
            store.fault = fault
            job = open_sealed(manifest(1))
            assert hasattr(job, "manifest")
            nursery.start_soon(driver.publish, job.manifest)
            await store.tried.wait()
            await until(lambda: store.attempts >= 4)
            assert word in disk.reason
            assert disk.reason.endswith("it resumes by itself")
            assert (wires.announced, wires.alone, orders.paused) == ([], [True], [True])
            assert real.jobs() == []
            assert not await driver.durable_unless_stalled()
            store.fault = None
            await wires.gossiped.wait()
            assert len(real.jobs()) == 1
            assert wires.alone == [True, False]
            await until(lambda: not (disk.reason or driver.node.disk_trouble))
            assert orders.paused[-1] is False
            assert await driver.durable_unless_stalled()
            nursery.cancel_scope.cancel()
        real.close()

    body()


@guarded()
async def test_an_output_waits_until_the_disk_takes_it(tmp_path: Path) -> None:
    packs = FilePacks(tmp_path / "packs", 2**30, 0)
    bad = BadDisk(None)
    keep = packs.add_pack

    def kept(members: Sequence[bytes], owner: bytes) -> Any:
        bad.touch()
        return keep(members, owner)

    disk = DiskWatch(bad.touch, every_s=0.05)
    told: list[ev.Event] = []

    async def tell(event: ev.Event) -> None:
        told.append(event)

    async with (
        bench(packs, disk=disk, falsify=lambda output: output * 2) as one,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(disk.run, tell)
        await one.open(job_of(packs, b"input"))
        packs.add_pack = kept  # type: ignore[method-assign]
        bad.fault = errno.ENOSPC
        one.act(Execute(JOB, 0, ()))
        await bad.tried.wait()
        await until(lambda: bad.attempts >= 4)
        assert one.quiet()
        bad.fault = None
        assert (await one.next(ev.UnitExecuted)).unit == 0
        await until(lambda: len(told) >= 2)
        first, last = told[0], told[-1]
        assert isinstance(first, ev.DiskChanged)
        assert "full" in first.reason
        assert last == ev.DiskChanged("")
        nursery.cancel_scope.cancel()
    packs.close()


def test_a_disk_without_room_for_anybody_is_told_from_one_without_room_for_this_blob(
    tmp_path: Path,
) -> None:
    quota = FilePacks(tmp_path / "quota", 1000, 0)
    with pytest.raises(Exception, match="quota") as refused:
        quota.add(bytes(2000))
    assert not isinstance(refused.value, DiskTrouble)
    quota.close()
    full = FilePacks(tmp_path / "full", 2**50, 2**50)
    with pytest.raises(DiskTrouble, match="must stay free"):
        full.check_room()
    full.close()


@guarded()
async def test_the_core_hears_which_jobs_fill_the_quota(tmp_path: Path) -> None:
    packs = FilePacks(tmp_path / "packs", 2**20, 0)
    async with bench(packs, falsify=lambda output: bytes(2**19)) as one:
        await one.open(job_of(packs, b"input"))
        packs.add(b"x" * 2**19, None, b"other")
        one.act(Execute(JOB, 0, ()))
        told = await one.next(ev.QuotaReached)
        assert (told.lost_output, dict(told.held)[b"other"]) == (True, 2**19)
    packs.close()


@guarded()
async def test_a_host_stays_connected_and_takes_no_frames_until_there_is_room() -> None:
    (core, job, poll), saved, wires = hosting(), [], Mock(send=AsyncMock())
    store, began = BadStore(SimpleNamespace(apply=saved.extend), errno.ENOSPC), trio.current_time()
    clock = Mock(monotonic_ms=lambda: core.now + int(1000 * (trio.current_time() - began)))
    signer = Mock(peer=core.node.me, signed=lambda body: samples.unseal(samples.seal(body)))
    driver = Driver(
        core.node, store=store, network=wires, executor=Orders(), signer=signer, clock=clock,
        disk=DiskWatch(every_s=0.05),
    )  # fmt: skip
    frames = poll.closed({who: {0: samples.GOOD} for who in (samples.ALICE, samples.BOB)})
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        for frame in frames:
            await driver.carry_out(ev.FrameReceived(frame.author, frame))
        assert not await driver.durable_unless_stalled()
        store.fault = None
        await until(lambda: bool(saved))
        assert [one for one in saved if type(one) is SaveFrame] == [
            SaveFrame(job, frames[0].sealed)
        ]
        await driver.durable()
        for frame in frames:
            await driver.carry_out(ev.FrameReceived(frame.author, frame))
        assert core.node.jobs[job].settlement.count("certified") == 1
        wires.hold_off.assert_not_called()
        nursery.cancel_scope.cancel()
