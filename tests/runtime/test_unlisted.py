"""Test that messages signed by unlisted publishers are not forwarded, handled or recorded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio
import trio.testing

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import decode
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.recording import Recorder, replay
from p2pfleet.runtime.unlisted import UnlistedFilter, forwards
from tests.core.bench import Bench
from tests.core.samples import (
    BOB,
    CAROL,
    MALLORY,
    NETWORK,
    PAULA,
    WALL_MS,
    description,
    frame,
    manifest,
    received,
    seal,
    snapshot,
)
from tests.runtime import signed_bodies
from tests.sandbox.guarded import guarded
from tests.support.core.project import DESCRIBED, meet

EMPTY = ms.JobsSummary((), ())


def member() -> Bench:
    bench = Bench(slots=0, consent=DESCRIBED)
    meet(bench, BOB, CAROL)
    return bench


def everything_of(publisher: PeerId) -> list[ev.Event]:
    sealed = seal(manifest(publisher=publisher))
    job = ms.job_id(sealed)
    return [
        received(BOB, sealed),
        ev.FramesSummaryReceived(BOB, job, ()),
        ev.FrameReceived(BOB, frame(BOB, ms.Claim((0,)), job=job)),
        ev.SnapshotReceived(BOB, snapshot({}, publisher=publisher)),
        received(BOB, seal(ms.JobsRecord(NETWORK, publisher, 1, WALL_MS, WALL_MS + 1, ()))),
        received(BOB, seal(ms.Closure(NETWORK, job, publisher, False, WALL_MS))),
    ]


class World:
    """The store, network, executor and clock of a driver."""

    def __init__(self, now: int) -> None:
        self.now = now
        self.sent: dict[PeerId, list[Any]] = {BOB: [], CAROL: []}

    def monotonic_ms(self) -> int:
        return self.now

    async def send(self, peer: PeerId, data: bytes) -> None:
        self.sent[peer].append(decode(data, ms.Message, 2**16))

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments: None


def test_only_the_gossip_of_listed_publishers_is_forwarded() -> None:
    node = member().node
    assert [forwards(node, one) for one in (PAULA, MALLORY)] == [True, False]
    assert forwards(Bench().node, MALLORY)
    node.restored = False
    assert not forwards(node, PAULA)


@guarded()
async def test_the_driver_records_nothing_of_them_and_asks_nobody_for_them_twice(
    tmp_path: Path,
) -> None:
    bench, recorder = member(), Recorder(tmp_path)
    world: Any = World(bench.now)
    parts = dict.fromkeys(("store", "network", "executor", "clock"), world)
    driver = Driver(bench.node, signer=signed_bodies.PAULA, recorder=recorder, **parts)
    newer = received(BOB, description(PAULA, sequence=6).sealed)
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        for event in (*everything_of(MALLORY), *everything_of(PAULA), newer):
            await driver.carry_out(event)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    recorder.close()
    recorded = [step.event for _, step, _ in replay(tmp_path / "current")]
    assert recorded == [*everything_of(PAULA), newer]
    unlisted = ms.job_id(seal(manifest(publisher=MALLORY)))
    assert [unlisted in world.sent[peer][-1].closed for peer in (BOB, CAROL)] == [True, False]


def test_the_jobs_of_a_peer_are_remembered_within_a_limit_until_they_are_listed_or_it_leaves() -> (
    None
):
    bench = member()
    unlisted = UnlistedFilter(bench.node)
    jobs = [seal(manifest(publisher=MALLORY, name=str(n))) for n in range(JOBS_MAX + 5)]
    assert all(unlisted.discards(received(peer, one)) for one in jobs for peer in (BOB, CAROL))
    assert list(unlisted.summary_for(BOB, EMPTY).closed) == sorted(map(ms.job_id, jobs[5:]))
    assert not unlisted.discards(ev.PeerDisconnected(CAROL))
    assert unlisted.summary_for(CAROL, EMPTY) == EMPTY
    bench.tell(received(BOB, description(MALLORY, sequence=6).sealed))
    assert unlisted.summary_for(BOB, EMPTY) == EMPTY
