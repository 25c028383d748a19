"""The executor answers every order to run a unit, and orders that follow on its answer as well."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Execute, Fetch, OpenJob, SetPaused, ShutJob
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import (
    BlobFailed,
    InputsKnown,
    JobOpened,
    JobUnavailable,
    UnitExecuted,
    UnitFaulted,
    UnitUnavailable,
)
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256, cid_of, sha256
from p2pfleet.core.wire.inputs import ABSENT, COMING, InputsRequest
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor import output_writer
from p2pfleet.runtime.executor.input_search import InputSharing
from tests.runtime.fake_sandbox import FOREVER
from tests.runtime.workbench import JOB, ME, MODEL, PUBLISHER, Peers, bench, job_of, ref_to
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

INPUT = b"an input"
OWN_JOB = JobId(b"\x08" * 32)


@guarded()
async def test_a_unit_that_is_wanted_again_as_soon_as_it_failed_is_run_again(
    packs: FilePacks,
) -> None:
    """The core says so while the executor is still telling it of the failure."""
    async with bench(packs) as there:
        there.sandbox.unit_fault = ExecutionFault("crash", "it fell over")
        await there.open(job_of(packs, INPUT))
        for _ in range(4):
            there.act(Execute(JOB, 0, ()))
            await there.next(UnitFaulted)
    assert len(there.sandbox.started) == 4
    assert all(child.dead for child in there.sandbox.started)


@guarded()
async def test_the_time_in_which_the_share_stood_still_counts_for_how_long_units_take(
    packs: FilePacks,
) -> None:
    async with bench(packs, cpu_percent=20) as there:
        there.act(SetPaused(True))
        there.act(OpenJob(JOB, job_of(packs, INPUT), ()))
        there.act(SetPaused(False))
        await there.next(InputsKnown)
        await there.next(JobOpened)
        there.act(Execute(JOB, 0, ()))
        executed = await there.next(UnitExecuted)
        assert there.executor.cpu_percent == 20
        there.workers.governor.set_share(60)
        assert there.executor.cpu_percent == 60
    assert executed.wall_ms == 5, "one millisecond at a fifth of the time"


@guarded()
async def test_a_suspended_job_unpins_its_model_and_keeps_its_outputs(packs: FilePacks) -> None:
    async with bench(packs) as there:
        manifest = job_of(packs, INPUT)
        await there.open(manifest)
        there.act(Execute(JOB, 0, ()))
        output = cid_from_sha256((await there.next(UnitExecuted)).digest)
        there.act(ShutJob(JOB, keep=True, unpin=(manifest.model,)))
        await until(lambda: not packs._index.pinned_by(manifest.model))
    assert [cid for cid, _ in packs._index.evictable() if packs._index.is_wanted(cid)] == [
        manifest.model
    ]
    assert packs._index.pinned_by(output) == [JOB]


@guarded()
async def test_a_dropped_job_that_returns_at_once_is_not_released(packs, monkeypatch):
    released = []
    monkeypatch.setattr(packs, "release", lambda job, cids: released.append(job))
    async with bench(packs) as there:
        manifest = job_of(packs, INPUT)
        there.act(ShutJob(JOB, keep=False))
        await there.open(manifest)
        assert released == []
        there.act(ShutJob(JOB, keep=False))
        await until(lambda: released)


@guarded()
async def test_a_job_that_misstates_the_length_of_a_stored_model_is_refused(
    packs: FilePacks,
) -> None:
    async with bench(packs) as there:
        there.act(OpenJob(JOB, job_of(packs, INPUT, model_bytes=1), ()))
        assert (await there.next(JobUnavailable)).final


@guarded()
async def test_the_model_and_the_table_also_come_from_peers_that_connect_later(packs, tmp_path):
    with closing(FilePacks(tmp_path / "publisher", 10**9, 0)) as theirs:
        manifest = job_of(theirs, INPUT)
        peers = Peers((theirs.read(manifest.table), MODEL))
    async with bench(packs, peers=peers) as there:
        there.act(OpenJob(JOB, manifest, (PUBLISHER,)))
        await there.next(InputsKnown)
        await there.next(JobOpened)
    assert peers.swarmed == list(peers.shelf)


# ---- jobs of one's own -------------------------------------------------------------------------


@pytest.mark.parametrize("slots", [0, 1])
@guarded()
async def test_a_publisher_runs_its_own_units_in_its_own_sandbox_one_at_a_time(
    packs: FilePacks, slots: int
) -> None:
    async with bench(packs, slots=slots) as there:
        there.sandbox.unit_s = there.own.unit_s = FOREVER
        await there.open(job_of(packs, b"one", b"two", publisher=ME), OWN_JOB)
        await there.open(job_of(packs, b"one", b"two"))
        for job, unit in ((OWN_JOB, 0), (OWN_JOB, 1), (JOB, 0)):
            there.act(Execute(job, unit, ()))
        await until(lambda: there.own.started and there.sandbox.started)
        await until(lambda: all(one.loaded for one in there.own.started + there.sandbox.started))
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert (len(there.own.started), len(there.sandbox.started)) == (1, 1)
        there.act(ShutJob(OWN_JOB, keep=True))
        assert there.own.started[0].dead
        assert not there.sandbox.started[0].dead
    assert there.sandbox.started[0].dead, "the end of the executor is theirs as well"


@guarded()
async def test_what_a_publisher_runs_is_answered_as_at_a_volunteer(packs: FilePacks) -> None:
    async with bench(packs, slots=0) as there:
        await there.open(job_of(packs, b"one", b"two", publisher=ME))
        for unit, data in enumerate((b"one", b"two")):
            there.act(Execute(JOB, unit, ()))
            executed = await there.next(UnitExecuted)
            assert (executed.unit, executed.digest, executed.length) == (unit, sha256(data), 3)
            assert packs.read(cid_from_sha256(executed.digest)) == data
        assert len(there.own.started) == 1, "its child is kept warm"
        there.own.unit_fault = ExecutionFault("wall", "too slow")
        there.act(Execute(JOB, 0, ()))
        assert (await there.next(UnitFaulted)).kind == "wall"
    assert there.sandbox.started == []
    assert all(child.dead for child in there.own.started)


@pytest.mark.parametrize("keep", [True, False])
@guarded()
async def test_a_job_that_is_shut_while_an_output_is_written_keeps_the_others_if_it_is_to(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch, keep: bool
) -> None:
    def shut(output: bytes) -> Digest:
        trio.from_thread.run_sync(there.act, ShutJob(JOB, keep=keep))
        return digest_of(output)

    async with bench(packs) as there:
        await there.open(job_of(packs, INPUT))
        monkeypatch.setattr(output_writer, "digest_of", shut)
        there.act(Execute(JOB, 0, ()))
        await there.next(UnitExecuted)
        if keep:
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert JOB in packs.owners()
        else:
            await until(lambda: JOB not in packs.owners())


@guarded()
async def test_a_job_says_when_the_quota_keeps_its_blobs_out(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: Any) -> Any:
        raise P2pfleetError("the disk quota is used up.", "Remove a job.")

    async with bench(packs) as there:
        monkeypatch.setattr(packs, "partial", full)
        fetch = Fetch(JOB, ref_to(b"not here"), ())
        there.act(fetch)
        await there.next(BlobFailed)
        assert there.executor.refused == {JOB: "the disk quota is used up. Remove a job."}
        there.act(ShutJob(JOB, keep=True))
        assert there.executor.refused == {}


@guarded()
async def test_a_pause_does_not_hold_up_the_audits_of_own_jobs(packs: FilePacks) -> None:
    async with bench(packs) as there:
        await there.open(job_of(packs, INPUT, publisher=ME), OWN_JOB)
        await there.open(job_of(packs, INPUT))
        there.act(SetPaused(True))
        for job in (OWN_JOB, JOB):
            there.act(Execute(job, 0, ()))
        assert (await there.next(UnitExecuted)).job == OWN_JOB
        assert there.sandbox.started == []
        there.act(SetPaused(False))
        assert (await there.next(UnitExecuted)).job == JOB


@guarded()
async def test_a_liar_does_not_lie_to_itself(packs: FilePacks) -> None:
    async with bench(packs, falsify=lambda output: output[::-1]) as there:
        await there.open(job_of(packs, b"abc", publisher=ME), OWN_JOB)
        await there.open(job_of(packs, b"abc"))
        there.act(Execute(OWN_JOB, 0, ()))
        assert (await there.next(UnitExecuted)).digest == sha256(b"abc")
        there.act(Execute(JOB, 0, ()))
        assert (await there.next(UnitExecuted)).digest == sha256(b"cba")


# ---- keeping outputs ---------------------------------------------------------------------------


@guarded()
async def test_an_output_that_is_here_is_not_stored_twice(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch
) -> None:
    inputs = tuple(bytes([number]) * 20 for number in range(3))
    stored: list[list[bytes]] = []
    add_pack = packs.add_pack

    def noted(members: list[bytes], owner: bytes) -> object:
        stored.append(list(members))
        return add_pack(members, owner)

    monkeypatch.setattr(packs, "add_pack", noted)
    async with bench(packs, falsify=_doubled) as there:
        await there.open(job_of(packs, *inputs))
        for unit in range(3):
            there.act(Execute(JOB, unit, ()))
        for _ in range(3):
            await there.next(UnitExecuted)
        assert all(packs.has(cid_of(_doubled(data))) for data in inputs)
        packs_before = len(stored)
        there.act(Execute(JOB, 1, ()))
        await there.next(UnitExecuted)
        assert len(stored) == packs_before


def _doubled(data: bytes) -> bytes:
    return data * 2


@pytest.mark.parametrize(
    "failure", [P2pfleetError("the disk is full.", "Free some space."), RuntimeError("a surprise")]
)
@guarded()
async def test_an_output_that_cannot_be_kept_is_the_units_bad_luck(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch, failure: Exception
) -> None:
    def broken(members: object, owner: bytes) -> object:
        raise failure

    async with bench(packs, falsify=_doubled) as there:
        await there.open(job_of(packs, INPUT))
        with monkeypatch.context() as patch:
            patch.setattr(packs, "add_pack", broken)
            there.act(Execute(JOB, 0, ()))
            event = await there.next(UnitUnavailable)
        assert (event.job, event.unit) == (JOB, 0)
        assert str(failure.args[0])[:8] in event.reason
        there.act(Execute(JOB, 0, ()))
        await there.next(UnitExecuted)


@guarded()
async def test_a_publisher_with_a_full_line_says_that_the_inputs_are_coming(
    packs: FilePacks,
) -> None:
    peers, busy = SimpleNamespace(), {OWN_JOB}
    sharing = InputSharing(peers, None, None, None, None, None, busy.__contains__)
    async with bench(packs, sharing=sharing):
        request = InputsRequest(OWN_JOB, (), fetch=False)
        assert await peers.answer(ME, request) == (COMING,)
        busy.clear()
        assert await peers.answer(ME, request) == (ABSENT,)


@guarded()
async def test_a_job_may_end_after_the_executor_has_stopped(packs: FilePacks) -> None:
    async with bench(packs) as there:
        manifest = job_of(packs, INPUT)
        await there.open(manifest)
    there.act(ShutJob(JOB, keep=False))
    assert packs.has(manifest.model)
