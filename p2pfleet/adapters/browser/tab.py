"""A connected tab: its requests and replies, and whether it is alive. Implements ``Tab``."""

import itertools
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from p2pfleet.adapters.browser.child import TabChild
from p2pfleet.adapters.browser.decoder import TabDecoder
from p2pfleet.adapters.browser.limits import Limits
from p2pfleet.adapters.browser.link import Link, Payload
from p2pfleet.adapters.browser.messages import Adapter, Beat, Done, Hello, Reply, Solved, Violation
from p2pfleet.adapters.browser.places import NEVER
from p2pfleet.ports.sandbox import ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import GpuAdapter, TabFigures, TabGone, TabWork

TICK_S: Final = 1.0
FROZEN_TICKS, GONE_TICKS, BEAT_TICKS = 4, 60, 10
"""Silence is counted in ticks, so that a stall of the node itself is not blamed on its tabs."""
SOLVE_S, ADAPTER_S = 600.0, 60.0
SMALL_BYTES: Final = 64 * 1024
"""Replies up to this size need no share of the buffers, so large ones cannot starve them."""
UNANSWERED_MAX: Final = 16


@dataclass
class _Request:
    room: int
    answered: trio.Event = field(default_factory=trio.Event)
    result: tuple[Reply, bytearray] | ExecutionFault | None = None


class BrowserTab:
    """See :class:`p2pfleet.ports.tabs.Tab`. :meth:`listen` and :meth:`watch` must be running."""

    def __init__(
        self, link: Link, hello: Hello, address: str, browser: str, limits: Limits
    ) -> None:
        self.address, self.browser, self.secret = address, browser, hello.secret
        self.memory_bytes, self.download_bytes = hello.memory, hello.download
        self.link, self.message_bytes = link, limits.message_bytes
        self._buffers, self._party = limits.buffers, limits.party_of(address)
        self._willing, self._silent, self._gone = hello.ready, False, False
        self._ready = hello.ready
        self._changed = trio.Event()
        self._child: TabChild | None = None
        self._ids = itertools.count(1)
        self._requests: dict[int, _Request] = {}
        self._figures: TabFigures | None = None
        self._shown = "", ""
        self.answered_at = NEVER
        self.asked_at: float | None = None

    @property
    def ready(self) -> bool:
        return self._ready

    @property
    def gpu(self) -> bool:
        return self._child is not None and self._child.gpu

    @property
    def gpu_refusal(self) -> str:
        return "" if self._child is None else self._child.gpu_refusal

    async def changed(self) -> None:
        await self._changed.wait()

    def start(self, work: TabWork) -> SandboxJob:
        if self._child is not None:
            self._child.kill()
        self._child = TabChild(self, work)
        if not self._ready:
            self._child.end("the tab is paused or has closed")
        return self._child if work.start_loop is None else TabDecoder(self._child, work)

    async def adapter(self) -> GpuAdapter:
        with trio.move_on_after(ADAPTER_S):
            reply, _ = await self.ask("adapter")
            if isinstance(reply, Adapter):
                return GpuAdapter(reply.name, reply.software)
        return GpuAdapter("", software=False)

    def remember(self, secret: str) -> None:
        self.link.send("remember", secret=secret)

    def show(self, text: str, state: str = "") -> None:
        if (text, state) != self._shown:
            self._shown = text, state
            self.link.send("show", text=text, state=state)

    def show_figures(self, figures: TabFigures) -> None:
        if figures != self._figures:
            self._figures = figures
            self.link.send("figures", **figures._asdict())

    async def solve(self, prefix: bytes, point: bytes, bits: int) -> int:
        with trio.move_on_after(SOLVE_S):
            try:
                reply, _ = await self.ask(
                    "solve", prefix=prefix.hex(), point=point.hex(), bits=bits
                )
            except ExecutionFault as fault:
                raise TabGone(fault.reason) from None
            if isinstance(reply, Solved):
                return reply.k
        raise TabGone("it did not solve the puzzle")

    async def ask(
        self, kind: str, payload: Payload | None = None, room: int = 0, **fields: Any
    ) -> tuple[Reply, bytearray]:
        """Send a request; return its reply, with a payload of at most ``room`` bytes.

        Raises:
            ExecutionFault: The tab has closed, or the node has no memory for the reply now.
        """
        if self._gone:
            raise ExecutionFault("killed", "the tab has closed")
        number, request = next(self._ids), _Request(room)
        self._requests[number] = request  # it outlasts a cancellation: the reply may be under way
        abandoned = [key for key, one in self._requests.items() if one.answered.is_set()]
        for key in abandoned[:-UNANSWERED_MAX]:
            del self._requests[key]
        if self.asked_at is None:
            self.asked_at = trio.current_time()
        self.link.expect_reply()
        self.link.send(kind, payload, id=number, **fields)
        try:
            await request.answered.wait()
        finally:
            request.answered.set()
        assert request.result is not None
        if isinstance(request.result, ExecutionFault):
            raise request.result
        return request.result

    async def listen(self) -> None:
        """Receive until the tab closes. Raises :class:`TabGone` or :class:`Violation`."""
        while True:
            message = await self.link.receive()
            if isinstance(message, Beat):
                self._willing, self._silent = message.ready, False
                self._update("the tab has paused")
            elif isinstance(message, Reply) and message.id in self._requests:
                await self._accept(message, self._requests[message.id])
                self._requests.pop(message.id, None)
            else:
                raise Violation("a message that nobody asked for")

    async def watch(self) -> None:
        """Notice silence, and keep proxies from closing the connection. Raises TabGone."""
        silent = 0
        for tick in itertools.count(1):
            await trio.sleep(TICK_S)
            silent = 0 if self.link.heard() else silent + 1
            # A loading tab holds no units, and a stall must not discard its download.
            if silent >= FROZEN_TICKS and not (self._child and self._child.is_loading):
                self._silent = True
                self._update("the tab is frozen or unreachable")
            if silent == GONE_TICKS:
                raise TabGone("it is silent")
            if tick % BEAT_TICKS == 0:
                self.link.send("beat")

    def closed(self) -> None:
        """Fail whatever waits for this tab."""
        self._gone = True
        self._update("the tab has closed")
        for request in self._requests.values():
            request.result = request.result or ExecutionFault("killed", "the tab has closed")
            request.answered.set()

    async def _accept(self, reply: Reply, request: _Request) -> None:
        size, payload, fits = sum(reply.sizes) if isinstance(reply, Done) else 0, bytearray(), True
        if size > request.room:
            raise Violation(f"outputs of {size:,} bytes where {request.room:,} are allowed")
        if size:
            with self._buffers.hold(self._party, size if size > SMALL_BYTES else 0) as fits:
                wanted = fits and not request.answered.is_set()
                payload = await self.link.receive_payload(size, keep=wanted)
        if isinstance(reply, Done | Solved):
            self.asked_at = None
        if isinstance(reply, Done):
            self.answered_at = trio.current_time()
        busy = ExecutionFault("killed", "the node is receiving too many outputs at once")
        request.result = (reply, payload) if fits else busy
        request.answered.set()

    def _update(self, reason: str) -> None:
        ready = self._willing and not self._silent and not self._gone
        if ready != self._ready:
            self._ready = ready
            if not ready and self._child is not None:
                self._child.end(reason)
            self._changed.set()
            self._changed = trio.Event()
