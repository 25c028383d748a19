"""Test the batching of requests for small outputs and inputs, and of their checks."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Execute, Fetch, ShutJob
from p2pfleet.core.events import BlobArrived, BlobFailed, Event, UnitExecuted
from p2pfleet.core.model.ids import JobId, cid_of
from p2pfleet.core.wire.names import RANGES_MAX, SMALL_RANGE_BYTES
from p2pfleet.runtime.executor.batcher import Batcher
from tests.runtime.workbench import JOB, PUBLISHER, Peers, bench, job_of, ref_to
from tests.sandbox.guarded import guarded

OUTPUTS = tuple(f"output {number}".encode() for number in range(300))


@guarded()
async def test_small_outputs_are_asked_for_together_and_missing_ones_of_others(
    packs: FilePacks,
) -> None:
    peers = Peers(OUTPUTS)
    async with bench(packs, peers=peers) as there:
        gone = Fetch(JOB, ref_to(b"nobody has it"), (PUBLISHER,))
        for effect in (*[Fetch(JOB, ref_to(each), (PUBLISHER,)) for each in OUTPUTS], gone):
            there.act(effect)
        arrived = [(await there.next(BlobArrived)).ref for _ in OUTPUTS]
        assert arrived == [ref_to(each) for each in OUTPUTS]
        assert (await there.next(BlobFailed)).ref == gone.ref
    assert peers.together == [RANGES_MAX, len(OUTPUTS) + 1 - RANGES_MAX]
    assert peers.asked == [gone.ref.sha256]
    assert all(packs.read(cid_of(each)) == each for each in OUTPUTS)
    assert packs.owners() == [JOB]


@guarded()
async def test_small_inputs_of_a_large_pack_come_together_and_are_not_kept(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = Peers(OUTPUTS)
    manifest = job_of(packs, *OUTPUTS)
    async with bench(packs, peers=peers, slots=2) as there:
        await there.open(manifest)
        monkeypatch.setattr(packs, "ranges", lambda wanted: [None] * len(wanted))
        for unit in range(len(OUTPUTS)):
            there.act(Execute(JOB, unit, (PUBLISHER,)))
        done = {(await there.next(UnitExecuted)).unit for _ in OUTPUTS}
    assert done == set(range(len(OUTPUTS)))
    assert sum(peers.together) == len(OUTPUTS)
    assert len(peers.together) <= 4
    assert peers.asked == []


@guarded()
async def test_what_waits_for_a_shut_job_is_forgotten_and_it_can_begin_anew(
    packs: FilePacks,
) -> None:
    peers = Peers(OUTPUTS)
    async with bench(packs, peers=peers) as there:
        there.act(Fetch(JOB, ref_to(OUTPUTS[0]), (PUBLISHER,)))
        there.act(ShutJob(JOB, keep=True))
        there.act(Fetch(JOB, ref_to(OUTPUTS[1]), (PUBLISHER,)))
        assert (await there.next(BlobArrived)).ref == ref_to(OUTPUTS[1])
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert there.quiet()


@guarded()
async def test_an_unforeseen_failure_leaves_nothing_without_an_answer() -> None:
    lost: list[Event] = []

    async def work(job: JobId, items: Sequence[bytes]) -> None:
        raise ZeroDivisionError

    async with trio.open_nursery() as nursery:

        def start(job: JobId, work: object, failed: object) -> None:
            async def run() -> None:
                try:
                    await work()  # type: ignore[operator]
                except ZeroDivisionError as error:
                    lost.extend(failed(repr(error)))  # type: ignore[operator]

            nursery.start_soon(run)

        gatherer: Batcher[bytes] = Batcher(
            start, work, lambda each, why: BlobFailed(JOB, ref_to(each), why)
        )
        for each in OUTPUTS:
            gatherer.add(JOB, each)
    assert [event.ref for event in lost if isinstance(event, BlobFailed)] == [
        ref_to(each) for each in OUTPUTS
    ]


@guarded()
async def test_no_question_asks_for_more_than_an_answer_holds(packs: FilePacks) -> None:
    outputs = tuple(bytes([number]) * SMALL_RANGE_BYTES for number in range(40))
    async with bench(packs, peers=Peers(outputs)) as there:
        for each in outputs:
            there.act(Fetch(JOB, ref_to(each), (PUBLISHER,)))
        for _ in outputs:
            await there.next(BlobArrived)
    assert (there.peers.together, there.peers.asked) == ([16, 16, 8], [])


@guarded()
async def test_middling_outputs_share_a_file_and_what_is_here_is_not_fetched(
    packs: FilePacks,
) -> None:
    here, *outputs = (bytes([number]) * 100_000 for number in range(5))
    packs.add(here)
    async with bench(packs, peers=Peers(tuple(outputs))) as there:
        for each in (here, *outputs):
            there.act(Fetch(JOB, ref_to(each), (PUBLISHER,)))
        for _ in range(5):
            await there.next(BlobArrived)
    assert (there.peers.together, there.peers.asked) == ([4], [])
    assert len({packs.locate(cid_of(each))[0] for each in outputs}) == 1
    assert packs.remove(JOB) >= 500_000, "all of them were pinned"
