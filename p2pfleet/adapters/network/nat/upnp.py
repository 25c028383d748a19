"""Forward this node's ports on the home router by UPnP (Internet Gateway Device protocol).

py-libp2p's manager is not used: its mappings never expire, so a power cut leaves a port open, and
it does not notice a restarted router or a new public address.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import miniupnpc
import trio

from p2pfleet.adapters.network.addresses import endpoint
from p2pfleet.core.rules.backoff import backoff

logger = logging.getLogger(__name__)

LEASE_S = 3600
_SSDP = "239.255.255.250", 1900
_SEARCH_MS = 2000
_PORTS_TRIED = 8
_RETRY_FIRST_S = 10.0
_UNMAP_S = 1.0


class NoMapping(Exception):
    """The router cannot be found, refuses, or has no public address."""


def _call(method: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return method(*arguments)
    except Exception as error:  # miniupnpc raises nothing more specific
        raise NoMapping(str(error)) from error


def _check_route() -> None:
    """Fail if a search cannot be sent, which miniupnpc would report on stderr. Sends nothing."""
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.connect(_SSDP)
    except OSError as error:
        raise NoMapping("this machine has no router") from error


def _ports_from(first: int) -> range:
    return range(first, min(first + _PORTS_TRIED, 65536))


class Gateway:
    """The LAN's UPnP router. Every method blocks, and raises :class:`NoMapping`.

    The constructor searches by multicast. ``owner`` labels this node's mappings in the router.
    """

    def __init__(self, owner: str) -> None:
        _check_route()
        self._label = f"p2pfleet {owner[-8:]}"
        self._client = miniupnpc.UPnP(discoverdelay=_SEARCH_MS)
        try:
            _call(self._client.discover)
            _call(self._client.selectigd)
        except NoMapping as error:
            raise NoMapping("no router offers UPnP") from error

    @property
    def lan_host(self) -> str:
        """This machine's address on the router's LAN."""
        return str(self._client.lanaddr)

    def public_host(self) -> str:
        """Return the router's public IPv4 address."""
        text = _call(self._client.externalipaddress)
        with suppress(ValueError):
            if (found := ipaddress.IPv4Address(text)).is_global and not found.is_multicast:
                return str(found)
        raise NoMapping("the router has no public address; it is offline or behind another NAT")

    def is_free(self, port: int) -> bool:
        """Whether the external ``port`` is unmapped, or mapped for this node."""
        entry = _call(self._client.getspecificportmapping, port, "TCP")
        return entry is None or entry[2] == self._label

    def free_port(self, first: int) -> int:
        """Return the external port that a node listening on ``first`` would get."""
        for port in filter(self.is_free, _ports_from(first)):
            return port
        raise NoMapping(f"the router forwards port {first} and the next ones elsewhere")

    def map(self, external: int, port: int) -> None:
        """Forward ``external`` to ``port`` on this machine, or renew that mapping."""
        entry = _call(self._client.getspecificportmapping, external, "TCP")
        if entry is not None and entry[:2] != (self.lan_host, port):
            if entry[2] != self._label:
                raise NoMapping(f"the router forwards port {external} elsewhere")
            self.unmap(external)  # left by this node when it had another address
        arguments = external, "TCP", self.lan_host, port, self._label, ""
        try:
            _call(self._client.addportmapping, *arguments, LEASE_S)
        except NoMapping as error:
            if "OnlyPermanentLeases" not in str(error):
                raise
            _call(self._client.addportmapping, *arguments, 0)

    def unmap(self, external: int) -> None:
        """Remove this node's mapping of ``external``."""
        if self.is_free(external):
            _call(self._client.deleteportmapping, external, "TCP")


class PortMapper:
    """Keeps the libp2p port and the bulk port mapped, and removes the mappings at the end.

    Attributes:
        address: The public multiaddress that the router forwards to this node, if any.
    """

    def __init__(self, owner: str, renew_s: float, changed: Callable[[], None]) -> None:
        self._owner = owner
        self._renew_s = renew_s
        self._changed = changed
        self._gateway: Gateway | None = None
        self._mapped: dict[int, int] = {}
        self._lock = threading.Lock()  # a miniupnpc client is not thread-safe
        self._closed = False
        self._again = trio.Event()
        self.address: str | None = None

    def moved(self) -> None:
        """Map again at once: this machine's addresses have changed."""
        self._again.set()

    async def run(self, host: str, port: int, bulk_port: int) -> None:
        """Map and renew for ever. ``host`` is the IPv4 address that the node listens on."""
        problem, failures = "", 0
        while True:
            self._again = trio.Event()
            try:
                address: str | None = await trio.to_thread.run_sync(
                    self._renew, host, port, bulk_port, abandon_on_cancel=True
                )
            except NoMapping as error:
                address = None
                if str(error) != problem:
                    logger.info("no port is forwarded by UPnP: %s", problem := str(error))
            if address != self.address:
                if address is not None:
                    problem = ""
                    logger.info("the router forwards %s to this node (UPnP)", address)
                self.address = address
                self._changed()
            pause = self._renew_s if address else backoff(_RETRY_FIRST_S, self._renew_s, failures)
            failures = 0 if address else failures + 1
            with trio.move_on_after(pause):
                await self._again.wait()

    async def close(self) -> None:
        """Remove the mappings. A slow router delays the exit of the process, not this call."""
        self._closed = True
        if self._gateway is not None:
            thread = threading.Thread(target=self._unmap, args=(self._gateway,), daemon=False)
            thread.start()
            await trio.to_thread.run_sync(thread.join, _UNMAP_S, abandon_on_cancel=True)

    def _renew(self, host: str, port: int, bulk_port: int) -> str:
        # Searched for each time: a restarted router may serve UPnP on another port.
        gateway = Gateway(self._owner)
        if host not in ("0.0.0.0", gateway.lan_host):  # noqa: S104
            raise NoMapping(f"the node does not listen on the router's LAN ({gateway.lan_host})")
        public = gateway.public_host()
        with self._lock:
            self._gateway = gateway
            if self._closed:
                raise NoMapping("the node is stopping")
            self._map(gateway, port, _ports_from(self._mapped.get(port, port)))
            if bulk_port:
                # Tickets name the bulk port, so only the same external port is of use.
                with suppress(NoMapping):
                    self._map(gateway, bulk_port, range(bulk_port, bulk_port + 1))
            return endpoint(public, self._mapped[port])

    def _map(self, gateway: Gateway, port: int, externals: range) -> None:
        for external in externals:
            try:
                gateway.map(external, port)
            except NoMapping:
                if external == externals[-1]:
                    raise
            else:
                self._mapped[port] = external
                return

    def _unmap(self, gateway: Gateway) -> None:
        with self._lock, suppress(NoMapping):
            while self._mapped:
                gateway.unmap(self._mapped.popitem()[1])
