"""The ``Network`` port, on the parts that ``assembly`` builds."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import trio

from p2pfleet.adapters.network.assembly import Assembly
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.pages import through_page
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.bulk import Bulk, InputPeers

LEAVE_S = 1.0
BRIEFLY_MS = 5_000


class Host:
    """One node in one network: the ``Network`` port, and ``Bulk`` as :attr:`bulk`."""

    def __init__(self, parts: Assembly) -> None:
        self._parts = parts
        self._wants: tuple[PeerTarget, ...] = ()
        self.peer = parts.peer
        self.events = parts.events
        self.bulk: Bulk = parts.blobs
        self.inputs: InputPeers = parts.inputs
        # Methods of the port that one part implements alone.
        self.peers, self.send = parts.sessions.peers, parts.sessions.send
        self.announce = parts.gossip.publish
        self.put_record, self.get_record = parts.rendezvous.put_record, parts.rendezvous.get_record
        self.ask_machine = parts.machines.ask
        self.report, self.use_pages = parts.report, parts.use_pages
        self.bans = parts.bans.running
        self.places, self.refusals = parts.config.max_peers, parts.refusals.got.recent
        self.refused_peers = parts.refusals.given.recent

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._parts.own.full()

    @property
    def told(self) -> tuple[str, ...]:
        """The addresses that any peer may learn."""
        return tuple(map(str, self._parts.own.advertised()))

    @property
    def refused(self) -> Mapping[str, int]:
        """The number of peers refused during the handshake, by reason."""
        return dict(self._parts.gater.refused)

    @property
    def reachable(self) -> bool | None:
        """Whether peers could dial this node directly; ``None`` while that is unknown."""
        return self._parts.nat.reachability.reachable

    @property
    def copied(self) -> bool:
        """Whether another process has recently proved that it runs with this node's key."""
        return self._parts.copies.copied

    @property
    def through_pages(self) -> tuple[str, ...]:
        """The URLs of the pages through which this node has dialled a connected peer."""
        routes = (
            self._parts.pages.route(one.muxed_conn.peer_id)
            for one in self._parts.swarm.get_connections()
            if through_page(one) and one.direction.name == "OUTBOUND"
        )
        return tuple(sorted({route.url for route in routes if route is not None}))

    def enter_at(self, addresses: Sequence[str]) -> None:
        """Dial these as bootstrap addresses from now on."""
        own = f"/p2p/{library_id(self.peer)}"
        self._parts.address_filter.enter_at([one for one in addresses if not one.endswith(own)])
        self._parts.dialler.enter_at(addresses)

    def leave(self, peer: PeerId, briefly: bool = False) -> None:
        """Disconnect ``peer`` after a second for queued messages, and refuse it for a while."""
        self._parts.bans.hold_off(peer, BRIEFLY_MS if briefly else None)
        self._parts.tasks.start_soon(self._leave, library_id(peer))

    async def _leave(self, identity: Any) -> None:
        await trio.sleep(LEAVE_S)
        await self._parts.sessions.close(identity)

    def reconsider(self) -> None:
        """Apply a change of a closed network's members: drop removed ones, and dial new ones."""
        for identity in list(self._parts.swarm.connections):
            if not self._parts.gater.admits(identity):
                self._parts.gater.turn_away(identity)
                # After a delay, so that it receives the reason.
                self._parts.tasks.start_soon(self._leave, identity)
        self._parts.dialler.wake()

    def hold_off(self, alone: bool) -> None:
        """Disconnect and refuse all peers while ``alone`` is set."""
        self._parts.admission.alone = alone
        if alone:
            for identity in list(self._parts.swarm.connections):
                self._parts.tasks.start_soon(self._parts.sessions.close, identity)
        else:
            self._parts.dialler.wake()

    async def set_link(self, up: bool) -> None:
        """Emulate a link that goes down with all connections, and comes up on another port."""
        self.hold_off(not up)
        await self._parts.listen_anew(up)

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        """Set the targets of the connection manager."""
        self._wants = tuple(wants)
        avoided = frozenset(peer for want in wants for peer in want.avoid)
        self._parts.admission.avoid(avoided)
        for peer in sorted(avoided):
            self._parts.tasks.start_soon(self._parts.sessions.close, library_id(peer))
        self._attend()

    def accompany(self, peers: Sequence[PeerId], report: Callable[[], Awaitable[bytes]]) -> None:
        """Stay connected to the owner's other machines, and answer them with ``report``."""
        self._parts.machines.accompany(peers, report)
        self._attend()

    def _attend(self) -> None:
        own = tuple(sorted(self._parts.machines.peers))
        companions = (PeerTarget(b"", 0, provide=False, whom=own),) if own else ()
        self._parts.connection_manager.attend((*companions, *self._wants))

    def watch(self, peers: Sequence[PeerId]) -> None:
        """Notice within ``silence_s`` when one of these stops."""
        self._parts.watched = frozenset(peers)
        for identity, connections in list(self._parts.swarm.connections.items()):
            for connection in connections:
                connection.muxed_conn.watch(peer_of(identity) in self._parts.watched)

    def unban(self, who: PeerId | str) -> bool:
        """Lift the ban of a peer or an address; return whether there was one."""
        lifted = self._parts.bans.lift(who)
        if lifted:
            self._parts.dialler.wake()
            if not isinstance(who, str):
                self._parts.emit_refused(who)
        return lifted
