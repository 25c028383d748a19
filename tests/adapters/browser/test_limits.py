"""Junk, oversized and flooding messages, other origins, and the limits for each address."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import trio
import trio.testing
from wsproto import events

from p2pfleet.adapters.browser import TabsConfig
from p2pfleet.adapters.browser.limits import BURST_S, Limits
from p2pfleet.core.model.job import Limits as JobLimits
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.waiting import until

from .gateway import MIB, Gateway, fault_of, gateway, loaded, work_of
from .scripted_tab import Socket

DOUBLING = work_of(models.doubling())
ONE = bundle(x=np.ones(1, np.float32))
BEAT = json.dumps({"type": "beat", "ready": True}).encode()


def frame(first: int, data: bytes, declared: int | None = None) -> bytes:
    """A client's frame with a mask of zeros; ``first`` holds FIN and the opcode."""
    size = len(data) if declared is None else declared
    length = bytes([0x80 + size]) if size < 126 else b"\xff" + size.to_bytes(8, "big")
    return bytes([first]) + length + bytes(4) + data


async def refusal(raw: Socket) -> str:
    while (message := await raw.receive()) is not None:
        if isinstance(message, dict) and message["type"] == "refused":
            return message["text"]
    return ""


async def running(there: Gateway, work=DOUBLING, **headers: str) -> tuple[Socket, list]:
    """Return a tab that was asked to run an item as request 2, and a list for the call's fault."""
    raw, tab = await there.raw(**headers)
    faults = []

    async def call() -> None:
        faults.append(await fault_of((await loaded(tab, work)).execute(ONE)))

    there.nursery.start_soon(call)
    await raw.receive()
    await raw.send("loaded", id=1)
    while not isinstance(await raw.receive(), bytes):
        pass
    return raw, faults


@pytest.mark.parametrize(
    ("first", "repeated"),
    [
        pytest.param(frame(0x81, b"junk"), b"", id="junk"),
        pytest.param(frame(0x81, b'{"type":"loaded","id":7}'), b"", id="unasked reply"),
        pytest.param(frame(0x81, b'{"type":"solved","id":2,"k":-1}'), b"", id="out of range"),
        pytest.param(b"\xff" * 20, b"", id="no frame"),
        pytest.param(frame(0x81, b"", 2**40), b" ", id="endless text"),
        pytest.param(frame(0x82, b"", 2**40), b"\0", id="unannounced bytes"),
        pytest.param(b"", frame(0x81, BEAT), id="beats"),
        pytest.param(b"", frame(0x89, b""), id="pings"),
        pytest.param(frame(0x01, b""), frame(0x00, b""), id="empty fragments"),
        pytest.param(
            frame(0x81, b'{"type":"done","id":2,"sizes":[40000000],"us":[1]}')
            + frame(0x82, b"", 40_000_000), b"\0", id="oversized output",
        ),
        pytest.param(
            frame(0x81, b'{"type":"done","id":2,"sizes":[9],"us":[1]}') + frame(0x82, b"", 2**40),
            b"\0", id="more than announced",
        ),
        pytest.param(
            frame(0x81, b'{"type":"done","id":2,"sizes":[9000000],"us":[1]}') + frame(0x02, b""),
            frame(0x00, b"\0"), id="an output byte by byte",
        ),
    ],
)  # fmt: skip
@guarded(60)
async def test_a_hostile_tab_is_cut_off_early_and_costs_no_memory(
    first: bytes, repeated: bytes
) -> None:
    block, sent = repeated * (2**16 // max(1, len(repeated))), 0
    async with gateway() as there:
        raw, faults = await running(there)
        tracemalloc.start()
        try:
            await raw.stream.send_all(first)
            while block and there.connected and sent < 32 * MIB:
                await raw.stream.send_all(block)
                sent += len(block)
            await until(lambda: faults)
        except trio.BrokenResourceError:
            await until(lambda: faults)
        finally:
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
        assert (faults[0].kind, faults[0].reason) == ("killed", "the tab has closed")
        assert sent < 32 * MIB
        assert peak < 2 * MIB
        await (await loaded((await there.scripted())[1], DOUBLING)).execute(ONE)


@guarded()
async def test_an_output_is_held_to_the_limit_of_its_job() -> None:
    async with gateway() as there:
        raw, _ = await running(there, work_of(models.doubling(), limits=JobLimits(MIB, 9000, 20)))
        await raw.send("done", id=2, sizes=[21], us=[1])
        assert "21 bytes where 20" in await refusal(raw)


@guarded()
async def test_large_replies_share_a_buffer_in_all_and_for_each_address(tmp_path: Path) -> None:
    sizes = {"buffer_bytes": 2 * MIB, "own_buffer_bytes": MIB}
    async with gateway(tmp_path / "s", visitors=True, **sizes) as there:
        ends = []
        for address, whole in (("1.1.1.1", 0), ("1.1.1.1", 1), ("2.2.2.2", 0), ("3.3.3.3", 1)):
            raw, faults = await running(there, x_tab_address=address)
            await raw.send("done", id=2, sizes=[MIB], us=[1])
            await raw._send(events.BytesMessage(bytes(MIB - 1 + whole), message_finished=whole))
            await until(lambda faults=faults, whole=whole: faults or not whole)
            ends.append((raw, faults))
        assert [[one.kind for one in faults] for _, faults in ends] == [[], ["killed"]] * 2
        await (await loaded((await there.scripted())[1], DOUBLING)).execute(ONE)


def test_traffic_is_limited_in_all_and_for_each_address() -> None:
    async def main() -> None:
        limits = Limits(TabsConfig(visitors=True, bytes_per_s=20, own_bytes_per_s=10))
        times = []
        for address, size in (("1.1.1.1", 1200), ("::ffff:1.1.1.1", 50), ("", 1290)):
            await limits.pace(limits.party_of(address), size)
            times.append(trio.current_time())
        assert BURST_S == 120
        assert times == pytest.approx([0, 5, 7])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    "origin", ["http://evil.test", "http://127.0.0.1:1", "http://127.0.0.1", "null", ""]
)
@guarded()
async def test_a_page_of_another_origin_cannot_connect(origin: str) -> None:
    async with gateway(visitors=True) as there:
        raw = await Socket.open(there.place, origin=origin, x_tab_origin=origin)
        assert raw.status == 403
        _, tab = await there.raw(x_tab_address="9.9.9.9")
        assert tab.address == "127.0.0.1", "only the page's process may state an address"
