"""The connected peers that have greeted this node on its network, and their peer records."""

from collections.abc import Collection, Iterable

import msgspec

from p2pfleet.core.effects import Send
from p2pfleet.core.events import HelloReceived
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.rules.subnets import crowded, subnet
from p2pfleet.core.wire.messages import Offer, PeerRecord, TabsOffer
from p2pfleet.core.wire.verified import VerifiedRecord
from p2pfleet.core.wire.versions import hello, is_ahead

RECORDS_MAX = 4096
FOREIGN_MAX = 256


class Membership(msgspec.Struct):
    """The peers that this node knows.

    - ``connected``: in order of connection; true once the peer's Hello is accepted.
    - ``foreign``: peers with no protocol version in common, and their oldest version.
    - ``subnets``: where peers connected from, if the network caps votes per subnet.
    - ``offers``: connected peers' last offers and arrival times.
    - ``tab_offers``: the same of connected gateways.
    - ``described``: how often each present peer was sent the project's description.
    - ``untimely``: connected peers' last Hellos that were ignored because of clock skew.
    - ``listed*``: caches of the methods that list peers.
    """

    terms: NetworkTerms
    own: VerifiedRecord | None = None
    connected: dict[PeerId, bool] = {}
    foreign: dict[PeerId, int] = {}
    records: dict[PeerId, PeerRecord] = {}
    subnets: dict[PeerId, str] = {}
    offers: dict[PeerId, tuple[Millis, Offer]] = {}
    tab_offers: dict[PeerId, tuple[Millis, TabsOffer]] = {}
    described: dict[PeerId, int] = {}
    untimely: dict[PeerId, HelloReceived] = {}
    listed: tuple[PeerId, ...] | None = None
    listed_after: dict[PeerId, tuple[PeerId, ...]] = {}
    listed_volunteers: tuple[PeerId, ...] | None = None
    listed_slotless: frozenset[PeerId] | None = None

    def hello(self, peer: PeerId) -> list[Send]:
        """Return the Hello for a new connection, once the node's own record is signed."""
        if self.own is None:
            return []
        return [Send((peer,), hello(self.terms.id, self.own.sealed))]

    def connect(self, peer: PeerId, address: str) -> list[Send]:
        """Register a connection with the remote ``address``, and greet the peer."""
        self.connected[peer] = False
        self.described.pop(peer, None)
        if self.terms.votes_a_subnet:
            if len(self.subnets) >= RECORDS_MAX and peer not in self.subnets:
                self.subnets.pop(self._oldest(self.subnets))
            self.subnets[peer] = subnet(address)
        self._changed()
        return self.hello(peer)

    def _oldest(self, peers: Collection[PeerId]) -> PeerId:
        """Choose the entry to evict, so that passing peers do not displace connected peers."""
        return next((peer for peer in peers if peer not in self.connected), next(iter(peers)))

    def corner(self, peer: PeerId, others: Iterable[PeerId]) -> bool:
        """Whether ``others`` fill the cap of the subnet of ``peer``. An unknown subnet has none."""
        mine = self.subnets.get(peer, "")
        theirs = (self.subnets.get(other, "") for other in others if other != peer)
        return crowded(mine, theirs, self.terms.votes_a_subnet)

    def disconnect(self, peer: PeerId) -> None:
        self.connected.pop(peer, None)
        self.offers.pop(peer, None)
        self.tab_offers.pop(peer, None)
        self.untimely.pop(peer, None)
        self.described.pop(peer, None)
        self._changed()

    def differ(self, peer: PeerId, oldest: int) -> None:
        """Note a peer that has no protocol version in common with this node."""
        if len(self.foreign) >= FOREIGN_MAX and peer not in self.foreign:
            self.foreign.pop(next(iter(self.foreign)))
        self.foreign[peer] = oldest

    def outdated(self) -> list[PeerId]:
        """Return the peers that were too old when they last connected."""
        return [peer for peer, oldest in self.foreign.items() if not is_ahead(oldest)]

    def _changed(self) -> None:
        self.listed = self.listed_volunteers = self.listed_slotless = None
        self.listed_after.clear()

    def greet(self, peer: PeerId, record: PeerRecord) -> bool:
        """Record a hello and return whether it is the first of this connection."""
        if peer not in self.connected:
            return False
        self.foreign.pop(peer, None)
        self._changed()
        known = self.records.get(peer)
        # A peer that ran with its clock ahead restarts with a lower sequence, but a later time.
        if known is None or known.sequence < record.sequence or known.issued_ms < record.issued_ms:
            if len(self.records) >= RECORDS_MAX and peer not in self.records:
                self.records.pop(self._oldest(self.records))
            self.records[peer] = record
        first = not self.connected[peer]
        self.connected[peer] = True
        return first

    def here(self, peer: PeerId) -> bool:
        """Whether the peer is present: connected, and its Hello accepted."""
        return self.connected.get(peer, False)

    current = here

    def numeric_class(self, peer: PeerId) -> bytes:
        """Return a peer's declared numeric class; empty if unknown."""
        own = None if self.own is None else self.own.record
        record = own if own is not None and own.peer == peer else self.records.get(peer)
        return b"" if record is None else record.capability.numeric_class

    def present(self) -> tuple[PeerId, ...]:
        """Return the present peers, sorted."""
        if self.listed is None:
            self.listed = tuple(sorted(peer for peer, greeted in self.connected.items() if greeted))
        return self.listed

    def present_after(self, first: PeerId) -> tuple[PeerId, ...]:
        """Return the present peers, with ``first`` in front if it is present."""
        if not self.here(first):
            return self.present()
        known = self.listed_after.get(first)
        if known is None:
            known = (first, *(peer for peer in self.present() if peer != first))
            self.listed_after[first] = known
        return known

    def candidates(self) -> tuple[PeerId, ...]:
        """Return the present peers with the volunteer role, whatever their grade, sorted."""
        records = self.records
        return tuple(p for p in self.present() if p in records and "volunteer" in records[p].roles)

    def slotless(self) -> frozenset[PeerId]:
        """Return the present peers that compute nothing themselves, such as hosts and gateways."""
        if self.listed_slotless is None:
            self.listed_slotless = frozenset(self.present()).difference(self.candidates())
        return self.listed_slotless

    def volunteers(self) -> tuple[PeerId, ...]:
        """Return the present volunteers whose grade allows untrusted work, sorted."""
        if self.listed_volunteers is None:
            self.listed_volunteers = tuple(
                peer
                for peer in self.present()
                if peer in self.records
                and "volunteer" in self.records[peer].roles
                and self.records[peer].capability.grade in STRANGERS_GRADES
            )
        return self.listed_volunteers
