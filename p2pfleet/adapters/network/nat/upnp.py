"""Forward this node's ports on the home router by UPnP (Internet Gateway Device protocol).

py-libp2p's manager is not used: its mappings never expire, so a power cut leaves a port open, and
it does not notice a restarted router or a new public address.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import trio

from p2pfleet.adapters.network.addresses import endpoint
from p2pfleet.adapters.network.nat.gateway import NoMapping, Refused, find_connection
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.rules.rates.backoff import backoff

__all__ = ["NoMapping", "PortMapper", "Published", "Router"]

logger = logging.getLogger(__name__)

LEASE_S = 3600
# OnlyPermanentLeasesSupported, and Invalid Args, which some routers send in its place.
_LEASE_REFUSALS = ("725", "402")
_PORTS_TRIED = 8
_RETRY_FIRST_S = 10.0
_CHECK_S = 60.0
_UNMAP_S = 1.0

Published = Callable[[], Sequence[tuple[str, int]]]
"""Returns the public hosts and ports that were given out for a node, newest first. Blocks."""


def _ports_from(first: int) -> range:
    return range(first, min(first + _PORTS_TRIED, 65536))


class Router:
    """The LAN's UPnP router. Every method blocks, and raises :class:`NoMapping`.

    The constructor searches by multicast. This node's mappings are labelled with a hash of
    ``owner`` and the router: everybody on a LAN can read the label, so it differs between LANs.
    """

    def __init__(self, owner: str) -> None:
        self._connection = find_connection()
        self._label = f"p2pfleet {sha256((owner + self._connection.device).encode()).hex()[:8]}"

    @property
    def lan_host(self) -> str:
        """This machine's address on the router's LAN."""
        return self._connection.lan_host

    def public_host(self) -> str:
        """Return the router's public IPv4 address."""
        return self._connection.public_host()

    def is_free(self, port: int) -> bool:
        """Whether the external ``port`` is unmapped, or mapped for this node."""
        entry = self._entry(port)
        return entry is None or entry[2] == self._label

    def forwards(self, external: int, port: int) -> bool:
        """Whether ``external`` leads to ``port`` on this machine."""
        entry = self._entry(external)
        return entry is not None and entry[:2] == (self.lan_host, str(port))

    def free_port(self, first: int, published: Sequence[int] = ()) -> int:
        """Return the external port that a node listening on ``first`` would get."""
        ports: list[int] = [*sorted(published, key=lambda one: one != first), *_ports_from(first)]
        for port in filter(self.is_free, ports):
            return port
        raise NoMapping(f"the router forwards port {first} and the next ones elsewhere")

    def map(self, external: int, port: int) -> None:
        """Forward ``external`` to ``port`` on this machine, or renew that mapping."""
        entry = self._entry(external)
        if entry is not None and entry[:2] != (self.lan_host, str(port)):
            if entry[2] != self._label:
                raise NoMapping(f"the router forwards port {external} elsewhere")
            self.unmap(external)  # left by this node when it had another address
        add = partial(
            self._call, "AddPortMapping", external, InternalPort=port,
            InternalClient=self.lan_host, Enabled=1, PortMappingDescription=self._label,
        )  # fmt: skip
        try:
            add(LeaseDuration=LEASE_S)
        except Refused as error:
            if error.code not in _LEASE_REFUSALS:
                raise
            add(LeaseDuration=0)

    def unmap(self, external: int) -> None:
        """Remove this node's mapping of ``external``, if there is one."""
        entry = self._entry(external)
        if entry is not None and entry[2] == self._label:
            self._call("DeletePortMapping", external)

    def _entry(self, external: int) -> tuple[str, ...] | None:
        """Return the host, port and label of a mapping. Routers differ in their error for none."""
        try:
            entry = self._call("GetSpecificPortMappingEntry", external)
        except Refused:
            return None
        names = "InternalClient", "InternalPort", "PortMappingDescription"
        return tuple(entry.get(name, "") for name in names) if entry.get(names[0]) else None

    def _call(self, action: str, external: int, **more: object) -> dict[str, str]:
        # Routers need the arguments in the order of the specification.
        return self._connection.invoke(
            action, RemoteHost="", ExternalPort=external, Protocol="TCP", **more
        )


class PortMapper:
    """Keeps the libp2p port and the bulk port mapped, and removes the mappings at the end.

    The libp2p port gets every external port that ``published`` names, or else its own number.
    Another port stands in only while the router grants none of those.

    Attributes:
        address: The public multiaddress that the router forwards to this node, if any.
    """

    def __init__(
        self, owner: str, renew_s: float, changed: Callable[[], None], published: Published = tuple
    ) -> None:
        self._owner = owner
        self._renew_s = renew_s
        self._changed = changed
        self._published = published
        self._router: Router | None = None
        self._public = ""
        self._mapped: dict[int, int] = {}  # internal ports, by external port
        self._asked: set[int] = set()  # a request may succeed although its reply is lost
        self._lock = threading.Lock()  # held while the mappings are read or changed
        self._closed = False
        self._again = trio.Event()
        self._warnings: list[str] = []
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
            # A router that has answered before is probably restarting.
            longest = self._renew_s if self._router is None else min(self._renew_s, _CHECK_S)
            pause = self._renew_s if address else backoff(_RETRY_FIRST_S, longest, failures)
            failures = 0 if address else failures + 1
            with trio.move_on_after(pause):
                await self._wait_for_change(port)

    async def close(self) -> None:
        """Remove the mappings. A slow router delays the exit of the process, not this call."""
        self._closed = True
        if self._router is not None:
            thread = threading.Thread(target=self._unmap_all, args=(self._router,), daemon=False)
            thread.start()
            await trio.to_thread.run_sync(thread.join, _UNMAP_S, abandon_on_cancel=True)

    async def _wait_for_change(self, port: int) -> None:
        while True:
            with trio.move_on_after(_CHECK_S):
                await self._again.wait()
                return
            if not await trio.to_thread.run_sync(self._is_current, port, abandon_on_cancel=True):
                return

    def _is_current(self, port: int) -> bool:
        """Whether a renewal would change nothing but the leases. Needs no search."""
        with self._lock, suppress(NoMapping):
            router = self._router
            if router is None:
                return True
            lacking = (one for one in self._wanted(port) if one not in self._mapped)
            return (
                router.public_host() == self._public
                and all(router.forwards(*one) for one in self._mapped.items())
                and not any(map(router.is_free, lacking))
            )
        return False

    def _wanted(self, port: int) -> list[int]:
        named = dict.fromkeys(one for _, one in self._published())
        return sorted(named, key=lambda one: one != port) or [port]

    def _renew(self, host: str, port: int, bulk_port: int) -> str:
        # Searched for each time: a restarted router may serve UPnP on another port.
        router = Router(self._owner)
        if host not in ("0.0.0.0", router.lan_host):  # noqa: S104
            raise NoMapping(f"the node does not listen on the router's LAN ({router.lan_host})")
        public = router.public_host()
        with self._lock:
            self._router, self._public = router, public
            if self._closed:
                raise NoMapping("the node is stopping")
            wanted = self._wanted(port)
            before = [one for one, inner in self._mapped.items() if inner == port]
            spare = dict.fromkeys(one for one in (*before, *_ports_from(port)) if one not in wanted)
            spare.pop(bulk_port, None)
            externals = self._map_port(router, port, wanted, spare)
            self._mapped = dict.fromkeys(externals, port)
            if bulk_port and bulk_port not in externals:
                # Tickets name the bulk port, so only the same external port is of use.
                with suppress(NoMapping):
                    self._map(router, bulk_port, bulk_port)
                    self._mapped[bulk_port] = bulk_port
            # The spare ports include what a killed process left behind.
            self._unmap(router, {*self._asked, *spare} - {*self._mapped, *wanted, bulk_port})
            self._warn(public, externals)
            return endpoint(public, externals[0])

    def _map_port(
        self, router: Router, port: int, wanted: list[int], spare: Iterable[int]
    ) -> list[int]:
        """Map all that the router grants of ``wanted``, or else one of ``spare``."""
        granted: list[int] = []
        refusals = []
        for external in (*wanted, *spare):
            if granted and external not in wanted:
                break
            try:
                self._map(router, external, port)
                granted.append(external)
            except NoMapping as error:
                refusals.append(error)
        if not granted:
            raise refusals[0]
        return granted

    def _map(self, router: Router, external: int, port: int) -> None:
        self._asked.add(external)
        try:
            router.map(external, port)
        except NoMapping:
            # A lease outlasts several renewals, so one failure need not move the node.
            if not router.forwards(external, port):
                raise

    def _warn(self, public: str, externals: list[int]) -> None:
        """Log, once each, why addresses that were given out do not lead to this node."""
        published = self._published()
        warnings = [
            f"the router does not grant port {one}, which invitations or the project's "
            "description name; the node asks again every minute"
            for one in sorted({port for _, port in published}.difference(externals))
        ]
        if published and published[0][0] != public:
            warnings.append(
                f"the public address is now {public}, but invitations or exported pages name "
                f"{published[0][0]}. Make them again for machines that have not connected yet"
            )
        for one in warnings:
            if one not in self._warnings:
                logger.warning("%s", one)
        self._warnings = warnings

    def _unmap(self, router: Router, externals: Iterable[int]) -> None:
        for external in sorted(externals):
            try:
                router.unmap(external)
            except NoMapping as error:
                logger.debug("the router keeps forwarding port %d: %s", external, error)

    def _unmap_all(self, router: Router) -> None:
        with self._lock:
            try:
                router.public_host()
            except NoMapping:  # a router may keep its mappings through a restart
                with suppress(NoMapping):
                    router = Router(self._owner)
            self._unmap(router, self._asked)
