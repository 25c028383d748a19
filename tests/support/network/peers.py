"""Peers of the network adapter: in another process, behind a relay, or hostile."""

from __future__ import annotations

import contextlib
import logging
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from p2pfleet.core.wire.names import FRAME_PROTOCOL
from tests.adapters.network.harness import parts, seed_of
from tests.support.waiting import until


class Child:
    """A node in a process of its own, and the lines that it printed."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self.lines: list[str] = []

    async def read(self) -> None:
        assert self.process.stdout is not None
        rest = b""
        async for data in self.process.stdout:
            *lines, rest = (rest + data).split(b"\n")
            self.lines += [line.decode() for line in lines]

    async def address(self) -> str:
        await until(lambda: any(line.startswith("address ") for line in self.lines))
        return next(line for line in self.lines if line.startswith("address ")).split()[1]

    @property
    def connected(self) -> set[str]:
        now: set[str] = set()
        for line in self.lines:
            word, _, peer = line.partition(" ")
            if word == "connected":
                now.add(peer)
            elif word == "disconnected":
                now.discard(peer)
        return now


@asynccontextmanager
async def child(number: int, *bootstrap: str) -> AsyncIterator[Child]:
    script = str(Path(__file__).parents[2] / "adapters/network/child.py")
    process = await trio.lowlevel.open_process(
        [sys.executable, script, str(number), *bootstrap],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        async with trio.open_nursery() as nursery:
            one = Child(process)
            nursery.start_soon(one.read)
            yield one
            nursery.cancel_scope.cancel()
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def reserve(one: Any, relay: Any) -> bool:
    """Reserve a relay slot, as a node does that cannot be dialled."""
    return bool(await parts(one).nat.circuits._reserve(relay.peer))


class Attacker:
    """A libp2p host that completes the handshake and then sends arbitrary data."""

    def __init__(self, host: Any, victim: Any) -> None:
        self.host = host
        self.victim = victim.peer
        self.identity = parts(victim).libp2p.get_id()

    @property
    def connection(self) -> Any:
        return self.host.get_network().get_connections(self.identity)[0]

    @property
    def connected(self) -> bool:
        connections = self.host.get_network().get_connections(self.identity)
        return any(not one.is_closed for one in connections)

    async def stream(self, protocol: str) -> Any:
        if not protocol:
            return await self.connection.new_stream()
        return await self.host.new_stream(self.identity, [protocol])

    async def drain(self, stream: Any) -> None:
        """Read until the victim ends the stream."""
        with contextlib.suppress(Exception):
            while await stream.read(4096):
                pass

    async def say(self, protocol: str, body: bytes, close: bool) -> None:
        """Send ``body`` on a new stream; then end it, or leave it open.

        It has no timeout: a cancelled write of libp2p skips a nonce, which ends the connection.
        """
        try:
            stream = await self.stream(protocol)
            await stream.write(body)
            if close:
                await stream.close()
        except Exception as error:
            logging.getLogger(__name__).debug("attack: %r", error)


@asynccontextmanager
async def attacker(victim: Any, number: int) -> AsyncIterator[Attacker]:
    from libp2p import new_host
    from libp2p.crypto.ed25519 import create_new_key_pair
    from libp2p.crypto.x25519 import create_new_key_pair as exchange_pair
    from libp2p.peer.peerinfo import info_from_p2p_addr
    from libp2p.security.noise.transport import PROTOCOL_ID, Transport
    from multiaddr import Multiaddr

    pair = create_new_key_pair(seed_of(number))
    noise_only = {PROTOCOL_ID: Transport(pair, noise_privkey=exchange_pair().private_key)}
    host = new_host(key_pair=pair, sec_opt=noise_only)

    async def swallow(stream: Any) -> None:
        while await stream.read(65536):
            pass

    host.set_stream_handler(FRAME_PROTOCOL, swallow)
    async with host.run(listen_addrs=[]):
        await host.connect(info_from_p2p_addr(Multiaddr(victim.addresses[0])))
        try:
            yield Attacker(host, victim)
        finally:
            with trio.move_on_after(2, shield=True):
                await host.close()
