"""Test the allocation of a gateway's places to tabs, and eviction when it is full."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import trio

from p2pfleet.adapters.browser import places
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.waiting import until

from .gateway import Gateway, fault_of, gateway, loaded, until_ready, work_of
from .scripted_tab import ScriptedTab, onnx_compute

DOUBLING = work_of(models.doubling())
ONE = bundle(x=np.ones(1, np.float32))


async def visit(there: Gateway, address: str, ready: bool = True) -> ScriptedTab:
    script = ScriptedTab(there.place, onnx_compute(), address=address)
    script.ready = ready
    there.nursery.start_soon(script.run)
    await until(lambda: script.refused or script.welcomed.is_set())
    return script


async def never(model: bytes, inputs: bytes) -> None:
    await trio.sleep_forever()


async def addresses(there: Gateway, count: int) -> list[str]:
    await until(lambda: len(there.connected) == count)
    return sorted(tab.address for tab in there.connected)


def age(tab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all tabs quiet for too long, except ``tab``."""
    monkeypatch.setattr(places, "IDLE_S", 0.0)
    tab.answered_at += 1_000


@guarded()
async def test_tabs_are_limited_in_all_and_for_each_block(tmp_path: Path) -> None:
    async with gateway(tmp_path / "s", visitors=True, tabs_max=3, own_tabs_max=2) as there:
        first = await visit(there, "2001:db8:0:1::1")
        others = ("2001:db8:0:2::1", "2001:db8:0:3::1", "1.1.1.1", "::ffff:1.1.1.2")
        assert [(await visit(there, one)).refused for one in others] == ["", "full", "", "full"]
        first.close()
        await addresses(there, 2)
        assert not (await visit(there, "2001:db8:0:3::1")).refused


@guarded()
async def test_blocks_share_a_full_gateway_and_keep_their_tabs_that_compute(tmp_path: Path) -> None:
    async with gateway(tmp_path / "s", visitors=True, tabs_max=4) as there:
        home = [await there.scripted(address=f"1.1.1.{n}") for n in range(4)]
        await (await loaded(home[0][1], DOUBLING)).execute(ONE)
        assert (await visit(there, "2.2.2.2", ready=False)).refused == "full"
        assert [(await visit(there, "2.2.2.2")).refused for _ in range(3)] == ["", "", "full"]
        assert await addresses(there, 4) == ["1.1.1.0", "1.1.1.3", "2.2.2.2", "2.2.2.2"]
        await until(lambda: home[1][0].refused == "full")


@pytest.mark.parametrize("how", ["paused", "never answers", "gets no work"])
@guarded()
async def test_an_idle_tab_is_displaced_even_by_a_larger_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    async with gateway(tmp_path / "s", visitors=True, tabs_max=2) as there:
        _, busy = await there.scripted(address="1.1.1.1")
        script, idle = await there.scripted(never, address="2.2.2.2")
        if how == "gets no work":
            await (await loaded(busy, DOUBLING)).execute(ONE)
        elif how == "never answers":
            there.nursery.start_soon(fault_of, (await loaded(idle, DOUBLING)).execute(ONE))
        assert (await visit(there, "1.1.1.2")).refused == "full"
        if how == "paused":
            script.ready = False
            await until_ready(idle, False)
        else:
            age(busy, monkeypatch)
        assert not (await visit(there, "1.1.1.2")).refused
        assert await addresses(there, 2) == ["1.1.1.1", "1.1.1.2"]


@guarded()
async def test_without_a_job_no_tab_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(places, "IDLE_S", 0.0)
    async with gateway(tmp_path / "s", visitors=True, tabs_max=1) as there:
        assert [(await visit(there, one)).refused for one in ("1.1.1.1", "2.2.2.2")] == ["", "full"]


@guarded()
async def test_an_owners_device_is_never_displaced() -> None:
    async with gateway(tabs_max=1) as there:
        await visit(there, "", ready=False)
        assert (await visit(there, "")).refused == "full"
