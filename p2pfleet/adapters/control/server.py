"""Server of the control socket, run by the node."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.control.socket_path import MAX_LINE_BYTES, SOCKET_NAME
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError, for_caller, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.system import channel

log = logging.getLogger(__name__)

Method = Callable[[Mapping[str, Any]], Awaitable[Any]]
CLIENTS_MAX = 32
DRAIN_S = 2.0
"""How long a stopping node goes on with the requests that it has begun."""


class _Request(msgspec.Struct):
    """``keywords``: the caller is a Python program, so errors name arguments instead of flags."""

    method: str
    params: dict[str, Any] = {}
    keywords: bool = False


class _Requests:
    """Answers requests until :meth:`drain`."""

    def __init__(self, methods: Mapping[str, Method]) -> None:
        self._methods, self._begun, self._answered = methods, 0, trio.Event()
        self.is_draining = False

    async def answer(self, line: bytes, stream: trio.SocketStream) -> None:
        self._begun += 1
        try:
            await stream.send_all(await _answer(line, self._methods) + b"\n")
        finally:
            self._begun -= 1
            if self.is_draining and not self._begun:
                self._answered.set()

    async def drain(self) -> None:
        self.is_draining = True
        if self._begun:
            with trio.move_on_after(DRAIN_S):
                await self._answered.wait()


@asynccontextmanager
async def serve_control(data_dir: Path, methods: Mapping[str, Method]) -> AsyncIterator[None]:
    """Serve the socket in ``data_dir`` during the block. The caller must hold the folder's lock.

    Requests that have begun are still answered, so a client may repeat one that was not.
    """
    with ExitStack() as stack:
        with os_errors_explained(data_dir / SOCKET_NAME):
            listener = stack.enter_context(channel.listen(data_dir / SOCKET_NAME))
        requests = _Requests(methods)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_accept, listener, requests, nursery)
            yield
            await requests.drain()
            nursery.cancel_scope.cancel()


async def _accept(listener: channel.Listener, requests: _Requests, nursery: trio.Nursery) -> None:
    limiter = trio.CapacityLimiter(CLIENTS_MAX)
    accepting = trio.SocketListener(trio.socket.from_stdlib_socket(listener.socket))

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            if await listener.admits(stream):
                async with limiter:
                    await _serve(stream, requests)

    while True:
        try:
            nursery.start_soon(serve, await accepting.accept())
        except OSError as error:  # out of descriptors, for instance
            log.warning("the control socket cannot accept a connection: %s", error)
            await trio.sleep(1)


async def _serve(stream: trio.SocketStream, requests: _Requests) -> None:
    buffer = bytearray()
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        while len(buffer) <= MAX_LINE_BYTES and (data := await stream.receive_some(65536)):
            buffer += data
            while (end := buffer.find(b"\n")) >= 0:
                line = bytes(buffer[:end])
                del buffer[: end + 1]
                if requests.is_draining:
                    return
                await requests.answer(line, stream)


async def _answer(line: bytes, methods: Mapping[str, Method]) -> bytes:
    try:
        request = msgspec.json.decode(line, type=_Request)
    except msgspec.DecodeError, UnicodeDecodeError:
        return _error(P2pfleetError("The request is malformed.", "See protocol/README.md."))
    try:
        if request.method not in methods:
            raise usage_error(
                "The node does not know this request.",
                "Command line and node may be of different versions: restart the node.",
            )
        with for_caller(keywords=request.keywords):
            return msgspec.json.encode({"result": await methods[request.method](request.params)})
    except P2pfleetError as error:
        return _error(error)
    except Exception:
        log.exception("the request %s failed", request.method)
        advice = f"Its log has the details; please report it. {WHERE_TO_REPORT}"
        return _error(P2pfleetError("Internal error in the node.", advice))


def _error(error: P2pfleetError) -> bytes:
    problem = {"message": error.message, "advice": error.advice, "code": int(error.code)}
    return msgspec.json.encode({"error": {**problem, "advice_parts": error.suggestion.parts}})
