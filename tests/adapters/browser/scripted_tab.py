"""A tab without a browser: it speaks the real protocol and computes with a given function.

async with serve_tabs(handler, listener, config), trio.open_nursery() as nursery:
    tab = ScriptedTab(listener.getsockname(), onnx_compute())
    nursery.start_soon(tab.run)
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import itertools
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import trio
from nacl import bindings
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import LocalProtocolError

from p2pfleet.system.channel import short_path

Compute = Callable[[bytes, bytes], bytes | Awaitable[bytes]]
"""Returns the output bundle, given the model and an input bundle. It may raise, or be async."""
Place = tuple[str, int] | str | Path
BEAT_S = 1.5
_MODELS: dict[str, bytes] = {}  # one copy for all tabs of the process


def onnx_compute() -> Compute:
    """Return an honest function, which keeps one session for each model."""
    from p2pfleet.sandbox.inside.model import Model

    load = functools.cache(lambda model: Model(lambda: model))
    return lambda model, inputs: bytes(load(model).run(memoryview(inputs), 2**32))


def solve(prefix: bytes, point: bytes, bits: int) -> int:
    base = bindings.crypto_scalarmult_ed25519_base_noclamp((1).to_bytes(32, "little"))
    for k in itertools.count():
        if not int.from_bytes(hashlib.sha256(prefix + point).digest(), "big") >> (256 - bits):
            return k
        point = bindings.crypto_core_ed25519_add(point, base)
    raise AssertionError


class Socket:
    """A WebSocket client. ``status`` is the handshake's."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream, self.status = stream, 0
        self.ws = WSConnection(ConnectionType.CLIENT)
        self._lock = trio.StrictFIFOLock()

    @classmethod
    async def open(
        cls, place: Place, path: str = "/socket", origin: str | None = None, **headers: str
    ) -> Socket:
        """Connect to a TCP address or a Unix socket. Underscores in headers become hyphens."""
        if isinstance(place, tuple):
            stream, host = await trio.open_tcp_stream(*place[:2]), f"{place[0]}:{place[1]}"
        else:
            with short_path(Path(place)) as short:
                stream, host = await trio.open_unix_socket(short), "tabs.test"
        headers["origin"] = f"http://{host}" if origin is None else origin
        extra = [(k.replace("_", "-").encode(), v.encode()) for k, v in headers.items() if v]
        self = cls(stream)
        await self._send(events.Request(host, path, extra_headers=extra))
        event = await self._event()
        self.status = 101 if isinstance(event, events.AcceptConnection) else 0
        self.status = getattr(event, "status_code", self.status)
        return self

    async def send(self, kind: str, payload: bytes = b"", **fields: Any) -> None:
        text = events.TextMessage(json.dumps({"type": kind, **fields}))
        await self._send(text, *([events.BytesMessage(payload)] if payload else []))

    async def receive(self) -> dict[str, Any] | bytes | None:
        """Return a message or a piece of a payload; ``None`` at the end."""
        text = ""
        while isinstance(event := await self._event(), events.Message):
            if isinstance(event, events.BytesMessage):
                return bytes(event.data)
            text += event.data
            if event.message_finished:
                return json.loads(text)
        return None

    async def _send(self, *sent: events.Event) -> None:
        async with self._lock:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError, LocalProtocolError):
                data = b"".join(map(self.ws.send, sent))
                with trio.move_on_after(10) as scope:
                    scope.shield = True  # half a frame would break the stream
                    await self.stream.send_all(data)

    async def _event(self) -> events.Event | None:
        while (event := next(self.ws.events(), None)) is None:
            try:
                data = await self.stream.receive_some()
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return None
            if not data:
                return None
            self.ws.receive_data(data)
        return event


class ScriptedTab:
    """:meth:`run` is one connection; run it again to reconnect with the remembered secret.

    Args:
        place: A TCP address, or the path of a Unix socket.
        address: The visitor's address, as the page's process would state it on a Unix socket.
        path: ``/tab/socket`` to connect through the project page.

    Attributes:
        ready: Set it to ``False`` to pause, as on battery.
        frozen: Set it to ``True`` to fall silent.
        welcomed: Set when the node has accepted the connection.
        refused: The node's reason for dismissing it; ``"full"`` at a limit on tabs.
        shown: The last text of ``Tab.show``.
        items: How many it has computed.
        downloads: How many models it was sent.
    """

    def __init__(
        self,
        place: Place,
        compute: Compute,
        *,
        secret: str = "",
        address: str = "",
        path: str = "/socket",
        origin: str | None = None,
        memory_bytes: int = 2**31,
        download_bytes: int = 2**30,
        gpu: bool = False,
    ) -> None:
        self.compute, self.secret, self.gpu = compute, secret, gpu
        self.ready, self.frozen = True, False
        self.welcomed = trio.Event()
        self.refused = self.shown = ""
        self.items = self.downloads = self.status = 0
        self._open = functools.partial(Socket.open, place, path, origin, x_tab_address=address)
        self._hello = {"version": 1, "memory": memory_bytes, "download": download_bytes}
        self._cached: set[str] = set()
        self._model = ""
        self._scope, self._work = trio.CancelScope(), trio.CancelScope()

    def close(self) -> None:
        """Close the connection without a word."""
        self._scope.cancel()

    async def run(self) -> None:
        """Connect, and serve until either side closes."""
        self._socket = socket = await self._open()
        self.status = socket.status
        async with socket.stream, trio.open_nursery() as nursery:
            if socket.status != 101:
                return
            self._scope = nursery.cancel_scope
            await socket.send("hello", ready=self.ready, secret=self.secret, **self._hello)
            nursery.start_soon(self._beat)
            head: dict[str, Any] = {}
            payload = bytearray()
            while (message := await socket.receive()) is not None:
                if isinstance(message, bytes):
                    payload += message
                    if head and len(payload) == sum(head["sizes"]):
                        self._work = trio.CancelScope()
                        nursery.start_soon(self._answer, head, bytes(payload), self._work)
                        head, payload = {}, bytearray()
                elif "sizes" in message:
                    head, payload = message, bytearray()
                else:
                    await self._obey(message)
            nursery.cancel_scope.cancel()

    async def _beat(self) -> None:
        while True:
            await trio.sleep(BEAT_S)
            if not self.frozen:
                await self._socket.send("beat", ready=self.ready)

    async def _reply(self, kind: str, payload: bytes = b"", **fields: Any) -> None:
        if not self.frozen:
            await self._socket.send(kind, payload, **fields)

    async def _obey(self, message: dict[str, Any]) -> None:
        match message["type"]:
            case "welcome":
                self.welcomed.set()
            case "refused" | "full":
                self.refused = message.get("text", "full")
            case "remember":
                self.secret = message["secret"]
            case "show":
                self.shown = message["text"]
            case "drop":
                self._work.cancel()
            case "solve":
                prefix, point = (bytes.fromhex(message[key]) for key in ("prefix", "point"))
                k = solve(prefix, point, message["bits"])
                await self._reply("solved", id=message["id"], k=k)
            case "load":
                self._model = message["model"]
                kind = "loaded" if self._model in self._cached else "missing"
                await self._reply(kind, id=message["id"])

    async def _answer(self, head: dict[str, Any], payload: bytes, scope: trio.CancelScope) -> None:
        if head["type"] == "model":
            assert hashlib.sha256(payload).hexdigest() == self._model
            _MODELS.setdefault(self._model, payload)
            self._cached.add(self._model)
            self.downloads += 1
            await self._reply("loaded", id=head["id"])
            return
        outputs, us = [], []
        with scope:
            try:
                for start, stop in pairwise(accumulate(head["sizes"], initial=0)):
                    began = time.perf_counter()
                    output = self.compute(_MODELS[self._model], payload[start:stop])
                    outputs.append(await output if inspect.isawaitable(output) else output)
                    us.append(int((time.perf_counter() - began) * 1e6))
            except Exception as error:
                await self._reply("failed", id=head["id"], reason=str(error)[:300])
                return
            self.items += len(outputs)
            fields = {"id": head["id"], "sizes": list(map(len, outputs)), "us": us, "gpu": self.gpu}
            await self._reply("done", b"".join(outputs), **fields)
