"""The node's side of a tab, against scripted tabs."""

from __future__ import annotations

import socket

import msgspec
import numpy as np
import pytest
import trio

from p2pfleet.adapters.browser import TabsConfig, serve_tabs
from p2pfleet.adapters.browser import child as child_module
from p2pfleet.adapters.browser import tab as tab_module
from p2pfleet.core.model.job import Limits
from p2pfleet.ports.tabs import TabRefused
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.waiting import until

from . import scripted_tab
from .gateway import MIB, StoredBytes, fault_of, gateway, loaded, until_ready, work_of
from .scripted_tab import ScriptedTab, onnx_compute

DOUBLING = work_of(models.doubling())
ONE, TWO = bundle(x=np.ones(1, np.float32)), bundle(y=np.full(1, 2, np.float32))
BASE = bytes.fromhex("58" + "66" * 31)


async def never(model: bytes, inputs: bytes) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


@guarded()
async def test_a_tab_computes_many_items_a_call_and_gets_each_model_once() -> None:
    async with gateway() as there:
        script, tab = await there.scripted(secret="code")
        assert (tab.secret, tab.address) == ("code", "127.0.0.1")
        first = await loaded(tab, DOUBLING)
        child = await loaded(tab, DOUBLING)
        assert (await fault_of(first.execute(ONE))).kind == "killed"
        calls = [await child.execute_some([ONE] * 300) for _ in range(4)]
        assert {one.outputs for call in calls for one in call} == {TWO}
        assert len(calls[0]) == 1 < len(calls[-1])
        assert script.downloads == 1
        tab.remember("secret")
        tab.show("No work.")
        assert await tab.solve(b"x", BASE, 6) == scripted_tab.solve(b"x", BASE, 6)
        assert (script.secret, script.shown) == ("secret", "No work.")


@guarded()
async def test_a_model_is_sent_in_small_pieces_and_never_held_whole() -> None:
    stored = StoredBytes(models.matmul(1024))
    work = msgspec.structs.replace(work_of(stored.model), read=stored.read)
    async with gateway() as there:
        tabs = [(await there.scripted())[1] for _ in range(4)]
        async with trio.open_nursery() as nursery:
            for tab in tabs:
                nursery.start_soon(loaded, tab, work)
    assert (sum(stored.pieces), max(stored.pieces)) == (4 * stored.size, 128 * 1024)


@guarded()
async def test_a_model_that_cannot_be_read_ends_only_that_connection() -> None:
    def gone(offset, length):
        raise OSError("gone")

    async with gateway() as there:
        work = msgspec.structs.replace(DOUBLING, read=gone)
        assert (await fault_of(loaded((await there.scripted())[1], work))).kind == "killed"
        await loaded((await there.scripted())[1], DOUBLING)


@pytest.mark.parametrize(
    "output",
    [b"junk", TWO + b"\0", bundle(z=np.ones(1, np.float32)), bundle(y=np.ones(1)),
     b"\xdc\0\1" + TWO[1:], b"\x90"],
    ids=["junk", "trailing", "name", "dtype", "not canonical", "empty"],
)  # fmt: skip
@guarded()
async def test_a_malformed_output_never_leaves_the_adapter(output: bytes) -> None:
    async with gateway() as there:
        _, tab = await there.scripted(lambda *_: output)
        child = await loaded(tab, DOUBLING)
        assert (await fault_of(child.execute(ONE))).kind == "unsuited"
        assert (await fault_of(child.execute(ONE))).kind == "killed"


@pytest.mark.parametrize(
    "inputs", [b"junk", TWO, bundle(x=np.ones(1)), bundle(x=np.ones((1, 1), np.float32))]
)
@guarded()
async def test_an_input_that_does_not_fit_never_reaches_a_tab(inputs: bytes) -> None:
    async with gateway() as there:
        script, tab = await there.scripted(lambda *_: TWO)
        child = await loaded(tab, DOUBLING)
        await child.execute(ONE)
        assert len(await child.execute_some([ONE, inputs, ONE])) == 1
        assert (await fault_of(child.execute(inputs))).kind == "unsuited"
        assert script.items == 2


@pytest.mark.parametrize("small", [{"memory_bytes": MIB}, {"download_bytes": 10}])
@guarded()
async def test_a_tab_gets_no_job_beyond_what_it_agreed_to(small: dict[str, int]) -> None:
    async with gateway() as there:
        script, tab = await there.scripted(**small)
        assert (await fault_of(tab.start(DOUBLING).load())).kind == "unsuited"
        assert script.downloads == 0


@guarded()
async def test_what_a_tab_says_of_a_failure_or_its_time_is_not_trusted() -> None:
    async with gateway() as there:
        raw, tab = await there.raw()

        async def answer() -> None:
            await raw.receive()
            await raw.send("loaded", id=1)
            await raw.receive()
            await raw.send("done", TWO, id=2, sizes=[len(TWO)], us=[10**15])
            while not isinstance(await raw.receive(), dict):
                pass
            await raw.send("failed", id=3, reason="a\x1b[2J\u202eb")

        there.nursery.start_soon(answer)
        child = await loaded(tab, DOUBLING)
        done = await child.execute(ONE)
        assert done.cpu_us <= done.wall_ms * 1000
        assert (await fault_of(child.execute(ONE))).reason == "a [2J b"


@pytest.mark.parametrize("how", ["closes", "freezes", "pauses"])
@guarded()
async def test_a_call_is_killed_when_its_tab(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tab_module, "TICK_S", 0.05)
    monkeypatch.setattr(scripted_tab, "BEAT_S", 0.05)

    async def compute(model: bytes, inputs: bytes) -> bytes:
        script.frozen, script.ready = how == "freezes", how != "pauses"
        if how == "closes":
            script.close()
        return await never(model, inputs)

    async with gateway() as there:
        script, tab = await there.scripted(compute)
        child = await loaded(tab, DOUBLING)
        assert (await fault_of(child.execute(ONE))).kind == "killed"
        assert not tab.ready
        if how != "closes":
            script.frozen, script.ready, script.compute = False, True, onnx_compute()
            await until_ready(tab)
            assert (await (await loaded(tab, DOUBLING)).execute(ONE)).outputs == TWO


@guarded()
async def test_a_stall_does_not_discard_a_download(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tab_module, "TICK_S", 0.05)
    monkeypatch.setattr(tab_module, "GONE_TICKS", 10_000)
    monkeypatch.setattr(scripted_tab, "BEAT_S", 0.05)
    async with gateway() as there:
        script, tab = await there.scripted(onnx_compute())
        answer = script._answer

        async def stalled(head, *more):
            if head["type"] == "model":
                script.frozen = True
                await trio.sleep(4 * tab_module.FROZEN_TICKS * tab_module.TICK_S)
                script.frozen = False
            await answer(head, *more)

        script._answer = stalled
        await loaded(tab, DOUBLING)
        assert script.downloads == 1


@guarded()
async def test_a_slow_tab_has_a_wall_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "WALL_GRACE_S", 0)
    async with gateway() as there:
        _, tab = await there.scripted(never)
        child = await loaded(tab, work_of(models.doubling(), limits=Limits(MIB, 1, MIB)))
        assert (await fault_of(child.execute(ONE))).kind == "wall"


@guarded()
async def test_a_frozen_child_stops_its_tab_and_repeats_the_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(child_module, "FREEZE_S", 0.01)

    async def compute(model: bytes, inputs: bytes) -> bytes:
        script.compute = onnx_compute()
        child.freeze()
        try:
            return await never(model, inputs)
        finally:
            child.thaw()

    async with gateway() as there:
        script, tab = await there.scripted(compute)
        child = await loaded(tab, DOUBLING)
        assert (await child.execute(ONE)).outputs == TWO


@guarded()
async def test_a_handler_dismisses_its_tab_and_its_bug_ends_only_that_connection() -> None:
    async def handler(tab) -> None:
        raise TabRefused("Unknown code.") if tab.secret else KeyError

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with serve_tabs(handler, listener, TabsConfig()):
            for secret, told in (("", ""), ("old", "Unknown code.")):
                script = ScriptedTab(listener.getsockname(), never, secret=secret)
                await script.run()
                assert script.refused == told


@guarded()
async def test_a_handler_is_cancelled_when_its_tab_closes() -> None:
    async with gateway() as there:
        script, _ = await there.scripted()
        script.close()
        await until(lambda: not there.connected)
