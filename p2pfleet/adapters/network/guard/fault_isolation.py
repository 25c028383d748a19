"""Contain exceptions in libp2p's stream handlers and background tasks.

In py-libp2p 0.8.1 one such exception ends the service and the process, and fifty bytes from a peer
can cause it. Every handler and task is wrapped here; refusals are logged at DEBUG with the reason
and the peer.
"""

import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import trio
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection import swarm_connection
from libp2p.transport.tcp import tcp

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.rate_limits import (
    PEERS_A_PLACE,
    AddressGroups,
    Budget,
    counting,
)
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.errors import Reject, Verdict
from p2pfleet.core.model.ids import PeerId, short_peer
from p2pfleet.core.rules.rates.token_bucket import JointLimit
from p2pfleet.system.sockets import allow_restart

logger = logging.getLogger(__name__)

Handler = Callable[[Any], Awaitable[None]]


def shielded(seconds: float) -> trio.CancelScope:
    """A scope for cleaning up: outer cancellation waits, but not longer than ``seconds``."""
    return trio.CancelScope(deadline=trio.current_time() + seconds, shield=True)


def unwrapped(error: BaseException) -> BaseException:
    """The one exception inside a group of groups; a group of several is returned as it is."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def describe(error: BaseException) -> str:
    """One line for a log: the kind of error, and what it says."""
    error = unwrapped(error)
    return f"{type(error).__name__}: {str(error)[:200]}"


@contextmanager
def suppressed(what: str) -> Iterator[None]:
    """Swallow any ``Exception`` of the block, and log it at DEBUG after ``what``."""
    try:
        yield
    except Exception as error:
        logger.debug("%s: %s", what, describe(error))


def refused(peer_id: Any, reason: str) -> None:
    """Log that a peer's connection, stream or message was refused."""
    peer = None if peer_id is None else peer_of(peer_id)
    logger.debug("refused %s: %s", "a stranger" if peer is None else short_peer(peer), reason)


def tame_library() -> None:
    """Apply the changes to libp2p that affect the whole process. Idempotent.

    Its loggers write to stderr, at ERROR for what any peer can cause. Its TCP listener sets
    SO_REUSEPORT, with which two nodes on one port both start and share the connections at random.
    It does not know where an IPv6 connection comes from, and cannot listen on one port with both IP
    versions.
    """
    if not os.environ.get("LIBP2P_DEBUG"):
        for name in ("libp2p", "libp2p.network.auto_connector", "zeroconf"):
            logging.getLogger(name).setLevel(logging.CRITICAL + 1)
        logging.getLogger("multiaddr").setLevel(logging.WARNING)
    replace(swarm_connection, "logging", logging.getLogger("libp2p.network.connection"))
    replace(tcp, "_set_reuse_flags", allow_restart)
    replace(tcp, "_open_reuseport_listeners", _open_listeners)
    replace(TrioTCPStream, "get_remote_address", _remote_address)


_library_listeners = tcp._open_reuseport_listeners


async def _open_listeners(host: str | None, port: int) -> Any:
    try:
        return await _library_listeners(host, port)
    except tcp.OpenConnectionError:
        if host != "::":
            raise
    # The library's socket takes IPv4 too, which may have a listener already. Trio's does not.
    return await trio.open_tcp_listeners(port, host=host)


def _remote_address(stream: Any) -> tuple[str, int] | None:
    if stream._cached_remote_address is None:
        try:
            host, port = stream.stream.socket.getpeername()[:2]
        except OSError:
            return None
        replace(stream, "_cached_remote_address", (str(host), int(port)))
    address: tuple[str, int] = stream._cached_remote_address
    return address


def contain_tasks(manager: Any) -> None:
    """Keep a failing task of a libp2p service from ending the service."""
    start = manager.run_task

    def run_task(
        task: Callable[..., Awaitable[None]],
        *args: Any,
        daemon: bool = False,
        name: str | None = None,
        _internal: bool = False,
    ) -> None:
        if _internal or daemon:
            start(task, *args, daemon=daemon, name=name, _internal=_internal)
            return

        async def contained() -> None:
            try:
                await task(*args)
            except* Exception as error:  # see Tasks
                logger.debug("task %s failed: %s", name or task, describe(error))

        start(contained, name=name or getattr(task, "__qualname__", str(task)))

    replace(manager, "run_task", run_task)


class Tasks:
    """Starts background tasks, and logs those that fail. After :meth:`close` it starts none.

    A task that fails while it is cancelled raises both in one group, which is no ``Exception``.
    Without ``except*``, a node that is closing would report that its network had failed.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._closed = False

    def start_soon(self, task: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Run ``task(*args)`` in the background."""
        if not self._closed:
            self._nursery.start_soon(self._contained, task, args)

    def close(self) -> None:
        """Ignore further calls of :meth:`start_soon`."""
        self._closed = True

    async def _contained(self, task: Callable[..., Awaitable[None]], args: Any) -> None:
        try:
            await task(*args)
        except* trio.ClosedResourceError:
            logger.debug("%s outlived the network", task.__qualname__)
        except* Exception as error:
            logger.error("%s failed: %s", task.__qualname__, describe(error), exc_info=True)


async def reset_quietly(stream: Any) -> None:
    """Reset a stream within a second, whatever state it is in."""
    with shielded(1.0), suppressed("reset failed"):
        await stream.reset()


async def close_quietly(connection: Any) -> None:
    """Close a connection or a socket; a failure is only logged."""
    with suppressed("close failed"):
        await connection.close()


_OWN_STREAMS = 12
"""A peer may open so many streams, however many its neighbours at the address have."""


class StreamGuard:
    """Limits the number and rate of inbound streams, and contains their handlers' exceptions."""

    def __init__(
        self,
        config: NetworkConfig,
        serve: Handler,
        places: AddressGroups,
        report: Callable[[PeerId, Verdict], None],
    ) -> None:
        self._config = config
        self._serve = serve
        self._places = places
        self._report = report
        self._open: Counter[bytes] = Counter()
        self._open_at: Counter[str | None] = Counter()
        self._rates = Budget(places, config.streams_per_s, config.streams_per_s * 5)

    async def __call__(self, stream: Any) -> None:
        """Serve one inbound stream. Never raises an ``Exception``."""
        identity = stream.muxed_conn.peer_id
        key = identity.to_bytes()
        if self._open[key] >= self._config.max_streams_per_peer:
            await self._refuse(
                stream, f"more than {self._config.max_streams_per_peer} streams at once"
            )
            return
        place = self._places.site(key)
        crowded = self._open_at[place] >= self._config.max_streams_per_peer * PEERS_A_PLACE
        if place and crowded and self._open[key] >= _OWN_STREAMS:
            refused(identity, f"too many streams at once from {place}")
            await reset_quietly(stream)
            return
        if not self._rates[key].take():
            await self._refuse(stream, "opens streams too quickly")
            return
        with counting(self._open, key), counting(self._open_at, place):
            try:
                await self._serve(stream)
                if stream.get_protocol() is None:
                    refused(identity, "a stream with an unsupported protocol")
            except Exception as error:
                refused(identity, f"stream {stream.get_protocol()}: {describe(error)}")
                await reset_quietly(stream)

    async def _refuse(self, stream: Any, reason: str) -> None:
        """Reset a stream and report a Reject. Honest peers never reach these limits."""
        identity = stream.muxed_conn.peer_id
        refused(identity, reason)
        peer = peer_of(identity)
        if peer is not None:
            self._report(peer, Reject(reason))
        await reset_quietly(stream)


_HANDLER_BYTES_PER_S = 16 * 1024
_READ_COST_BYTES = 256
"""A request to the DHT is three reads, and costs one to two milliseconds: so 21 a second."""
_HANDLED_AT_ONCE = 4


class _Slowed:
    """A stream whose reads are rate limited."""

    def __init__(self, stream: Any, limiter: JointLimit) -> None:
        self._stream = stream
        self._limiter = limiter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def read(self, n: int | None = None) -> bytes:
        """Read, and then wait if the peer is over its rate limit."""
        data: bytes = await self._stream.read(n)
        pause = self._limiter.owe(max(len(data), _READ_COST_BYTES))
        if pause > 0:
            await trio.sleep(pause)
        return data


class TimedHandler:
    """Wraps a libp2p stream handler with a timeout, a rate limit and a concurrency limit."""

    def __init__(
        self, protocol: str, serve: Handler, seconds: float, places: AddressGroups
    ) -> None:
        self._protocol = protocol
        self._serve = serve
        self._seconds = seconds
        self._open: Counter[bytes] = Counter()
        self._rates = Budget(places, _HANDLER_BYTES_PER_S, _HANDLER_BYTES_PER_S * 8)

    async def __call__(self, stream: Any) -> None:
        """Serve one inbound stream within the limits."""
        identity = stream.muxed_conn.peer_id
        key = identity.to_bytes()
        if self._open[key] >= _HANDLED_AT_ONCE:
            refused(identity, f"more than {_HANDLED_AT_ONCE} streams of {self._protocol} at once")
            await reset_quietly(stream)
            return
        with counting(self._open, key):
            with trio.move_on_after(self._seconds) as scope:
                await self._serve(_Slowed(stream, self._rates[key]))
            if scope.cancelled_caught:
                refused(identity, f"stream {self._protocol} took over {self._seconds:.0f} s")
                await reset_quietly(stream)
