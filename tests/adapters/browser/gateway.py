"""A server of tabs on loopback that hands each tab to the test."""

from __future__ import annotations

import math
import socket
import tempfile
import weakref
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import pytest
import trio

from p2pfleet.adapters.browser import TabsConfig, serve_tabs
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import PLAIN, FixedQuorum, Limits, RunOptions
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, SandboxJob, TensorSpec
from p2pfleet.ports.tabs import Tab, TabWork
from p2pfleet.sandbox.inside.model import Model
from p2pfleet.system import channel
from p2pfleet.system.nurseries import background

from .scripted_tab import Compute, Place, ScriptedTab, Socket, onnx_compute

MIB = 2**20
LIMITS = Limits(memory_bytes=256 * MIB, cpu_ms=10_000, output_bytes=64 * MIB)


class StoredBytes:
    """A ``StoredModel`` in the middle of a file, as in a pack. It counts what is asked of it."""

    def __init__(self, model: bytes, weights: tuple[bytes, ...] = ()) -> None:
        self.weights_bytes, self.read_weights = sum(map(len, weights)), weights.__getitem__
        self.model, self.size, self.opened, self.pieces = model, len(model), 0, []

    def open(self) -> BinaryIO:
        self.opened += 1
        self._folder = tempfile.TemporaryDirectory()
        weakref.finalize(self, self._folder.cleanup)
        path = Path(self._folder.name, "pack")
        path.write_bytes(b"before" + self.model + b"after")
        file = path.open("rb")
        file.seek(len(b"before"))
        return file

    def read(self, offset: int, length: int) -> bytes:
        self.pieces.append(length)
        return self.model[offset : offset + length]


def work_of(model: bytes, options: RunOptions = PLAIN, **changes: Any) -> TabWork:
    """Return a job with this model, without a sandbox's admission."""
    loaded = Model(lambda: model)
    specs = [tuple(TensorSpec(*one) for one in side) for side in (loaded.inputs, loaded.outputs)]
    manifest = Manifest(
        bytes(32), bytes(32), "A job", cid_of(model), len(model), cid_of(b""), 0, 1, 0,
        LIMITS, Tolerance(), FixedQuorum(1, 1), 1, 60_000, 0, 0, bytes(16),
    )  # fmt: skip
    manifest = msgspec.structs.replace(manifest, **changes)
    return TabWork(manifest, options, ModelSignature(*specs, loaded.needs), StoredBytes(model).read)


async def loaded(tab: Tab, work: TabWork) -> SandboxJob:
    await until_ready(tab)
    child = tab.start(work)
    await child.load()
    return child


async def until_ready(tab: Tab, ready: bool = True) -> None:
    while tab.ready != ready:
        await tab.changed()


async def fault_of(call: Awaitable[Any]) -> ExecutionFault:
    with pytest.raises(ExecutionFault) as raised:
        await call
    return raised.value


@dataclass
class Gateway:
    place: Place
    tabs: trio.MemoryReceiveChannel[Tab]
    nursery: trio.Nursery
    connected: list[Tab]

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.place[1]}/"

    async def scripted(
        self, compute: Compute | None = None, **options: Any
    ) -> tuple[ScriptedTab, Tab]:
        script = ScriptedTab(self.place, compute or onnx_compute(), **options)
        self.nursery.start_soon(script.run)
        return script, await self.tabs.receive()

    async def raw(self, **headers: str) -> tuple[Socket, Tab]:
        """Return a connection that has greeted, and says nothing else by itself."""
        raw = await Socket.open(self.place, **headers)
        await raw.send("hello", version=1, memory=2**31, download=2**30, ready=True)
        assert await raw.receive() == {"type": "welcome"}
        return raw, await self.tabs.receive()


@asynccontextmanager
async def gateway(unix: Path | None = None, **settings: Any) -> AsyncIterator[Gateway]:
    arrivals, tabs = trio.open_memory_channel[Tab](math.inf)
    connected: list[Tab] = []

    async def handler(tab: Tab) -> None:
        arrivals.send_nowait(tab)
        connected.append(tab)
        try:
            await trio.sleep_forever()
        finally:
            connected.remove(tab)

    with channel.listen(unix) if unix else socket.create_server(("127.0.0.1", 0)) as listener:
        async with serve_tabs(handler, listener, TabsConfig(**settings)), background() as nursery:
            yield Gateway(unix or listener.getsockname(), tabs, nursery, connected)
