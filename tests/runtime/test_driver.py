"""Test the driver's batching of unit updates into one event, and of writes into one transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId
from p2pfleet.runtime import driver
from tests.runtime.signed_bodies import PAULA, manifest
from tests.runtime.workbench import JOB, ref_to
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

HEARD = ef.SaveFrame(JOB, manifest(1))


class World:
    """Core, store, network and clock of a driver: answers events from a script, notes the rest."""

    def __init__(self, *script: list[ef.Effect]) -> None:
        self.script = list(script)
        self.happened: list[object] = []

    def handle(self, event: ev.Event, now: int) -> list[ef.Effect]:
        return self.script.pop(0) if self.script else []

    def deadline(self) -> None:
        return None

    def apply(self, writes: Sequence[ef.Write]) -> None:
        self.happened.append(list(writes))

    async def announce(self, data: bytes) -> None:
        self.happened.append("announced")

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000)

    async def driven(self, nursery: trio.Nursery) -> driver.Driver:
        me: Any = self
        made = driver.Driver(me, store=me, network=me, executor=me, signer=PAULA, clock=me)
        await nursery.start(made.run)
        return made


@pytest.mark.parametrize("speaks", [True, False])
@guarded()
async def test_what_was_heard_is_written_before_anything_is_said_or_shown(
    monkeypatch: pytest.MonkeyPatch, speaks: bool
) -> None:
    monkeypatch.setattr(driver, "UNWRITTEN_MS", 3_600_000)
    world = World([HEARD], [HEARD], [ef.Gossip(manifest(1))] if speaks else [])
    async with trio.open_nursery() as nursery:
        running = await world.driven(nursery)
        for _ in range(2):
            await running.submit(ev.Tick())
            await running.changed()
        assert world.happened == []
        if speaks:
            await running.submit(ev.Tick())
            await until(lambda: "announced" in world.happened)
        else:
            await running.durable()
        assert world.happened[0] == [HEARD, HEARD]
        nursery.cancel_scope.cancel()


@guarded()
async def test_what_was_heard_is_written_though_nothing_else_happens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver, "UNWRITTEN_MS", 20)
    world = World([HEARD])
    async with trio.open_nursery() as nursery:
        await (await world.driven(nursery)).submit(ev.Tick())
        await until(lambda: world.happened)
        nursery.cancel_scope.cancel()
    assert world.happened == [[HEARD]]


def test_only_neighbouring_news_of_one_job_become_one_event() -> None:
    one, two = (ev.BlobArrived(JOB, ref_to(data)) for data in (b"1", b"2"))
    other = ev.BlobArrived(JobId(bytes(32)), ref_to(b"3"))
    assert driver.together([one, two, ev.Tick(), one, other]) == [
        ev.EventBatch(JOB, (one, two)),
        ev.Tick(),
        ev.EventBatch(JOB, (one,)),
        ev.EventBatch(other.job, (other,)),
    ]
