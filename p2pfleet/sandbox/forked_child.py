"""The transport to a sandboxed child: a socket for messages, an arena for large bundles."""

import os
import signal
import socket
from contextlib import ExitStack, closing, suppress

import trio

from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.arena import Arena
from p2pfleet.sandbox.fork_server import ForkServer
from p2pfleet.sandbox.images import Image
from p2pfleet.sandbox.inside.terms import (
    BLOCK,
    EXIT_MEMORY,
    MAX_MESSAGE_BYTES,
    OFFER,
    REFUSED,
    TAKEN,
    ChildLimits,
)
from p2pfleet.sandbox.peak_memory import PeakMemory, held_bytes
from p2pfleet.sandbox.replies import BadReply
from p2pfleet.system.descriptors import pid_of, send_signal

_END_SECONDS = 5
WATCH_S = 0.05
WATCH_SLACK_BYTES = 64 * 2**20
"""Covers what a child inherits from the server, its stack, and blocks that did not merge."""

# One for all children: it is read out before anything else can happen.
_message = memoryview(bytearray(MAX_MESSAGE_BYTES))


class ForkedChild:
    """Implements ``job.Child``, once :meth:`fork` has returned. ``held`` is closed with it."""

    times_itself = True

    def __init__(self, server: ForkServer, terms: ChildLimits) -> None:
        self._server = server
        self._terms = terms
        self._peak = PeakMemory()
        self._running = trio.Event()
        self._running.set()
        self._too_large = False
        self.held = ExitStack()
        self.loading: tuple[Image, ExitStack] | None = None
        """Until a child that merges has loaded: its image, and its turn to load."""

    async def fork(self, model_fd: int, shared_fds: list[int]) -> None:
        """Have the server fork it. Raises as ``ForkServer.fork``, and OSError."""
        with ExitStack() as held:
            self._arena = held.enter_context(closing(Arena(self._terms.output_capacity)))
            self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            held.enter_context(self._channel).setblocking(False)
            with theirs:
                fds = [theirs.fileno(), model_fd, *self._arena.for_child(), *shared_fds]
                self._number, self._pidfd = await self._server.fork(self._terms, fds)
            held.callback(os.close, self._pidfd)
            self.held = held.pop_all()

    def held_bytes(self) -> int | None:
        """Return the private memory that it has written; ``None`` if the system hides that."""
        pid = pid_of(self._pidfd)
        return None if pid is None else held_bytes(pid)

    def watch(self, own_bytes: int) -> None:
        """End it with a memory fault once it holds more than ``own_bytes`` of its own.

        Its resource limits cannot do that: they also allow for the memory that it shares, which it
        could replace by private memory.
        """
        scope = trio.CancelScope()
        self.held.callback(scope.cancel)
        trio.lowlevel.spawn_system_task(self._watch, own_bytes + WATCH_SLACK_BYTES, scope)

    async def _watch(self, most_bytes: int, scope: trio.CancelScope) -> None:
        with scope:
            while not self._too_large:
                await self._running.wait()
                await trio.sleep(WATCH_S)
                # The scope may have been cancelled, and the pidfd closed, after the sleep ended.
                await trio.lowlevel.checkpoint_if_cancelled()
                self._too_large = (self.held_bytes() or 0) > most_bytes
            self.kill()

    async def stage(self, bundle: bytes) -> None:
        """Write a large input to the arena."""
        try:
            await self._arena.write(bundle)
        except OSError as error:
            reason = f"this machine has no memory for the input: {error}"
            raise ExecutionFault("crash", reason) from error

    async def exchange(self, request: bytes) -> bytes:
        """Send a request and return the reply. Blocks for the image may precede the first."""
        reply = await self._exchange(request)
        if self.loading is not None:
            (image, turn), self.loading = self.loading, None
            while len(reply) == len(OFFER) + BLOCK and reply.startswith(OFFER):
                if not image.append(reply[len(OFFER) :]):
                    reply = await self._exchange(REFUSED)
                    break
                reply = await self._exchange(TAKEN)
            image.loaded()
            turn.close()
        return reply

    async def _exchange(self, request: bytes) -> bytes:
        # A child that is gone may still have left its reason.
        with suppress(OSError):
            try:
                # Nearly always there is room; trio's own socket would go through its loop first.
                if request:
                    self._channel.send(request)
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._channel)
                self._channel.send(request)
        size = flags = 0
        with suppress(OSError):
            await trio.lowlevel.wait_readable(self._channel)
            size, _, flags, _ = self._channel.recvmsg_into([_message])
        if not size:
            raise EOFError
        if flags & socket.MSG_TRUNC:
            raise BadReply("a message that is too long")
        return bytes(_message[:size])

    async def output(self, size: int) -> bytes:
        """Copy a large output: the child could change the arena between a check and its use."""
        return await self._arena.read(size)

    def peak_memory(self) -> int | None:
        """Return its peak, without what it inherited from the server and with its weights."""
        merges = self._terms.image_bytes > 0
        if merges and not self._terms.packed_bytes:
            return None
        server = self._server.pid if self._server.alive else None
        peak = self._peak.read(pid_of(self._pidfd), server, merges)
        return None if peak is None else peak + self._terms.weights_bytes

    def freeze(self, frozen: bool) -> None:
        """Stop it, or let it go on."""
        send_signal(self._pidfd, signal.SIGSTOP if frozen else signal.SIGCONT)
        self._running.set()
        if frozen:
            self._running = trio.Event()

    def kill(self) -> None:
        """End it at once."""
        send_signal(self._pidfd, signal.SIGKILL)

    async def end(self, grace: float) -> int | None:
        """Kill it after ``grace`` seconds, and ask the server how it ended."""
        with trio.CancelScope(shield=True):
            with trio.move_on_after(grace):
                await trio.lowlevel.wait_readable(self._pidfd)
            self.kill()
            with trio.move_on_after(_END_SECONDS):
                await trio.lowlevel.wait_readable(self._pidfd)
                if self._too_large:
                    return EXIT_MEMORY
                if exit_ := await self._server.exit_of(self._number):
                    return exit_[1] if exit_[0] == os.CLD_EXITED else -exit_[1]
        return None

    def close(self) -> None:
        """Release all that it holds."""
        self.held.close()
