"""Discover nodes of the same network on the LAN by multicast DNS (RFC 6762, RFC 6763).

An announcement has nothing by which a listener could recognise the machine on another LAN: no peer
id, no network id, and a new name for each set of addresses. Only those who know the network's id
can tell its names from random ones. They learn the peer id from the start of a handshake.

Announcements are untrusted: the handshake and greeting establish identity and network. Only
addresses on directly attached subnets are dialled, so an announcement cannot direct nodes at a
third party. libp2p's own discovery is not used, because it announces the peer id.
"""

import ipaddress
import logging
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio
from libp2p.peer.id import ID
from libp2p.security.noise.io import NoiseHandshakeReadWriter
from libp2p.security.noise.messages import NoiseHandshakePayload
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import is_relayed, parse_dialable, usable
from p2pfleet.adapters.network.guard.fault_isolation import (
    close_quietly,
    describe,
    shielded,
    suppressed,
)
from p2pfleet.adapters.network.guard.rate_limits import remember
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.adapters.network.interfaces import Interface, on_own_lan, own_interfaces
from p2pfleet.core.model.ids import NetworkId, PeerId, sha256

logger = logging.getLogger(__name__)

SERVICE = "_p2pfleet._tcp.local."
MAX_ADDRESSES = 8
_NONCE_DIGITS = 16
_IDENTIFY_S = 10.0
_MAX_KNOWN = 256
_MAX_WAITING = 32
_MAX_PARALLEL = 4
_MAX_TXT_BYTES = 255
_ASK_MS = 1500
_AGAIN_S = 30.0
_RETRY_S = 15.0
_CLOSE_S = 1.0


def instance_name(network: NetworkId, nonce: str) -> str:
    """Return the name that a node of ``network`` announces with a random ``nonce``."""
    mark = sha256(b"p2pfleet-lan-1:" + network + nonce.encode()).hex()[:_NONCE_DIGITS]
    return f"{nonce}{mark}.{SERVICE}"


def texts(addresses: list[str]) -> dict[str, str]:
    """Build the TXT record for these multiaddresses."""
    fit = [one for one in addresses if len(f"dnsaddr99={one}") <= _MAX_TXT_BYTES][:MAX_ADDRESSES]
    return {f"dnsaddr{number or ''}": one for number, one in enumerate(fit)}


def announced(properties: dict[bytes, bytes | None], interfaces: frozenset[Interface]) -> list[str]:
    """Return the addresses on this LAN in a stranger's TXT record."""
    addresses: list[str] = []
    for key, value in list(properties.items())[: 2 * MAX_ADDRESSES]:
        if not key.startswith(b"dnsaddr") or value is None or len(value) > _MAX_TXT_BYTES:
            continue
        found = usable(value.decode("ascii", "replace"))
        if found is None or not found.startswith(("/ip4/", "/ip6/")) or is_relayed(found):
            continue
        if on_own_lan(found.split("/")[2], interfaces):
            addresses.append(found)
    return addresses[:MAX_ADDRESSES]


async def identity_at(swarm: Any, addresses: list[str]) -> PeerId | None:
    """Return the unverified peer id in the second Noise message of the first address that answers.

    This node's own identity would be in the third message, which is never sent.
    """
    for address in map(Multiaddr, addresses):
        with suppressed(f"identifying {address}"), trio.move_on_after(_IDENTIFY_S):
            raw = await swarm.transport_manager.transport_for_dialing(address).dial(address)
            try:
                noise = await swarm.upgrader.security_multistream.select_transport(raw, True)
                state = noise.get_pattern().create_noise_state()
                state.set_as_initiator()
                state.start_handshake()
                messages = NoiseHandshakeReadWriter(raw, state)
                await messages.write_msg(b"")
                payload = NoiseHandshakePayload.deserialize(await messages.read_msg())
                return peer_of(ID.from_pubkey(payload.id_pubkey))
            finally:
                await close_quietly(raw)
    return None


class Lan:
    """Announces this node on the LAN, and reports the other nodes that it finds there."""

    def __init__(
        self,
        network: NetworkId,
        addresses: Callable[[], tuple[str, ...]],
        found: Callable[[list[str]], Awaitable[None]],
    ) -> None:
        self._network = network
        self._addresses = addresses
        self._found = found
        self._name = ""
        self._heard: OrderedDict[str, float] = OrderedDict()
        self._moved = trio.Event()

    def moved(self) -> None:
        """Announce again, because this machine's addresses have changed."""
        self._moved.set()

    async def run(self) -> None:
        """Announce and listen, for ever. What fails is tried again later."""
        while True:
            self._moved = trio.Event()
            interfaces = own_interfaces()
            told = [one for one in self._addresses() if self._tells(one, interfaces)]
            told = [one.partition("/p2p/")[0] for one in told]
            self._name = instance_name(self._network, secrets.token_hex(_NONCE_DIGITS // 2))
            try:
                if told:
                    await self._serve(told, interfaces)
                else:
                    await self._moved.wait()
            except Exception as error:
                logger.debug("multicast DNS: %s", describe(error))
                with trio.move_on_after(_RETRY_S):
                    await self._moved.wait()

    def _tells(self, address: str, interfaces: frozenset[Interface]) -> bool:
        """Whether one of this node's addresses is on a LAN."""
        direct = parse_dialable(address) is not None and not is_relayed(address)
        return direct and on_own_lan(address.split("/")[2], interfaces)

    async def _serve(self, told: list[str], interfaces: frozenset[Interface]) -> None:
        """Announce and browse until this machine's addresses change."""
        from zeroconf import ServiceBrowser, Zeroconf

        hosts = list(dict.fromkeys(one.split("/")[2] for one in told))
        # One IP version is enough to be heard, and the record has the addresses of both.
        hosts = [one for one in hosts if ":" not in one] or hosts
        send, receive = trio.open_memory_channel[str](_MAX_WAITING)
        token = trio.lowlevel.current_trio_token()

        def notice(zeroconf: Any, service_type: str, name: str, state_change: Any) -> None:
            """Queue a service name. Runs in zeroconf's thread."""
            is_ours = name == instance_name(self._network, name[:_NONCE_DIGITS])
            if is_ours and state_change.name != "Removed" and name != self._name:
                try:
                    token.run_sync_soon(partial(_put, send, name))
                except trio.RunFinishedError:
                    logger.debug("multicast DNS outlived the network")

        zeroconf = await trio.to_thread.run_sync(partial(Zeroconf, interfaces=hosts))
        try:
            info = self._info(told, hosts)
            await trio.to_thread.run_sync(zeroconf.register_service, info, abandon_on_cancel=True)
            browser = ServiceBrowser(zeroconf, SERVICE, handlers=[notice])
            async with trio.open_nursery() as nursery:
                for _ in range(_MAX_PARALLEL):
                    nursery.start_soon(self._ask, zeroconf, receive.clone(), interfaces)
                await self._moved.wait()
                nursery.cancel_scope.cancel()
            await trio.to_thread.run_sync(browser.cancel, abandon_on_cancel=True)
        finally:
            # This withdraws the announcement. A hanging thread is a daemon, and is abandoned.
            with shielded(_CLOSE_S):
                await trio.to_thread.run_sync(zeroconf.close, abandon_on_cancel=True)

    def _info(self, told: list[str], hosts: list[str]) -> Any:
        from zeroconf import ServiceInfo

        return ServiceInfo(
            SERVICE,
            self._name,
            port=int(told[0].split("/")[4]),
            properties=texts(told),
            addresses=[ipaddress.ip_address(one).packed for one in hosts],
            server=f"{self._name.partition('.')[0]}.local.",
        )

    async def _ask(
        self, zeroconf: Any, names: trio.MemoryReceiveChannel[str], interfaces: frozenset[Interface]
    ) -> None:
        """Resolve each discovered service name, and report its addresses."""
        from zeroconf import ServiceInfo

        async for name in names:
            if not self._worth_asking(name):
                continue
            try:
                info = ServiceInfo(SERVICE, name)
                if not await trio.to_thread.run_sync(
                    info.request, zeroconf, _ASK_MS, abandon_on_cancel=True
                ):
                    continue
                found = announced(info.properties, interfaces)
            except Exception as error:
                logger.debug("multicast DNS, somebody's record: %s", describe(error))
                continue
            if found:
                logger.debug("heard of %d addresses on the LAN", len(found))
                await self._found(found)

    def _worth_asking(self, name: str) -> bool:
        now = trio.current_time()
        if self._heard.get(name, -_AGAIN_S) + _AGAIN_S > now:
            return False
        remember(self._heard, name, now, _MAX_KNOWN)
        return True


def _put(channel: trio.MemorySendChannel[str], name: str) -> None:
    try:
        channel.send_nowait(name)
    except trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError:
        logger.debug("too many announcements on the LAN to query them all")
