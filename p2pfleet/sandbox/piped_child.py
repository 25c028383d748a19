"""The portable transport to a child: two pipes, as ``inside/alone.py`` describes."""

import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import psutil
import trio

from p2pfleet.sandbox.inside.terms import HEAD_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.sandbox.interpreter import command, environment
from p2pfleet.sandbox.peak_memory import PeakMemory
from p2pfleet.sandbox.replies import BadReply
from p2pfleet.system.processes import DETACHED, end_with_parent

_CHUNK_BYTES = 2**20
_REAP_S = 10
"""A process that hangs in a GPU's driver can outlast its kill. Its units must not wait for it."""
_CLOSED = (trio.BrokenResourceError, trio.ClosedResourceError)


def framed(*request: Any) -> bytes:
    """Encode a request with its length prefix."""
    return _prefixed(msgspec.msgpack.encode(request))


def _prefixed(message: bytes) -> bytes:
    return len(message).to_bytes(HEAD_BYTES, "big") + message


class PipedChild:
    """Implements ``job.Child`` for an ordinary process; :func:`start_child` makes it."""

    times_itself = False

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        # On every system these are streams with a synchronous ``close``.
        self._requests: Any = process.stdin
        self._replies: Any = process.stdout
        self._staged: list[bytes] = []
        self.largest_input_bytes = 0
        self._buffer = bytearray()
        self._peak = PeakMemory()
        self._frozen = False
        self.handle: psutil.Process | None = None
        # Knows when the process was made, so that a number used again is not mistaken for it.
        with suppress(psutil.Error):
            self.handle = psutil.Process(process.pid)

    async def stage(self, bundle: bytes) -> None:
        """Keep bytes for the next exchange, whose wall limit covers a pipe that is full."""
        self._staged.append(bundle)
        self.largest_input_bytes = max(self.largest_input_bytes, len(bundle))

    async def send(self, data: bytes) -> None:
        """Write raw bytes. A child that is gone shows when its reply is awaited."""
        with suppress(*_CLOSED):
            await self._requests.send_all(data)

    async def exchange(self, request: bytes) -> bytes:
        """Send a request and what is staged, and return the reply."""
        if request:
            await self.send(_prefixed(request))
        while self._staged:
            await self.send(self._staged.pop(0))
        size = int.from_bytes(await self.output(HEAD_BYTES), "big")
        if size > MAX_MESSAGE_BYTES:
            raise BadReply("a message that is too long")
        return await self.output(size)

    async def output(self, size: int) -> bytes:
        """Return the next ``size`` bytes."""
        while len(self._buffer) < size:
            data = b""
            with suppress(*_CLOSED):
                data = await self._replies.receive_some(_CHUNK_BYTES)
            if not data:
                raise EOFError
            self._buffer += data
        taken = bytes(memoryview(self._buffer)[:size])
        del self._buffer[:size]
        return taken

    def peak_memory(self) -> int | None:
        """Return its peak, which here includes the idle runtime."""
        return self._peak.read(self.process.pid if self.process.returncode is None else None)

    def freeze(self, frozen: bool) -> None:
        """Stop it, or let it go on."""
        if self.handle is not None and frozen != self._frozen:  # Windows counts suspensions
            self._frozen = frozen
            with suppress(psutil.Error):
                (self.handle.suspend if frozen else self.handle.resume)()

    def kill(self) -> None:
        """End it at once."""
        self.process.kill()

    async def end(self, grace: float) -> int | None:
        """Kill it after ``grace`` seconds, and return its status."""
        with trio.CancelScope(shield=True):
            with trio.move_on_after(grace):
                await self.process.wait()
            self.kill()
            with trio.move_on_after(_REAP_S):
                await self.process.wait()
        return self.process.returncode

    def close(self) -> None:
        """Close the pipes; what it said last and nobody read is lost."""
        self._staged.clear()
        self._requests.close()
        self._replies.close()


async def start_child(log: int = subprocess.DEVNULL, module: str = "alone") -> PipedChild:
    """Start a child that waits for its first message; its errors go to ``log``. Raises OSError."""
    return await start_process(command(module), environment(), log)


async def start_process(words: list[str], variables: dict[str, str], log: int) -> PipedChild:
    """Start a child as :func:`start_child` does, with any command and environment."""
    with trio.CancelScope(shield=True):  # a child that nobody knows of could not be ended
        process = await trio.lowlevel.open_process(
            words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env=variables,
            cwd=Path(__file__).with_name("inside"),
            **DETACHED,  # Ctrl-C is for the node
        )
    end_with_parent(process.pid)
    return PipedChild(process)
