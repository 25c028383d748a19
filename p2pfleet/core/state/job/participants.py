"""The connected peers that take part in one job, and the publisher's messages to them."""

from collections.abc import Collection, Sequence

import msgspec

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.events import BansChanged
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.hosts import PLACES_MAX
from p2pfleet.core.state.job.outbox import by_shard
from p2pfleet.core.state.job.shards import Shards
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import EXCLUDED_MAX, Excluded, Wanted

PARTICIPANTS_MAX = PLACES_MAX


class Participants(msgspec.Struct):
    """The ``peers`` that take part in a job; ``shards`` knows which shards they serve.

    Attributes:
        hosts: The project's hosts. They want the frames of every shard, and are members of none.
        slotless: The connected peers that compute nothing themselves, such as hosts and gateways.
        unserved: Volunteers that the publisher does not count because of its earlier jobs.
        banned: The peers that the publisher's user has banned. The publisher derived them from
            ``bans_applied`` (its bans and the count of visitors), and sent them to ``bans_told``.
        shared: The last result of :meth:`sharing`, for the volunteers ``shared_with``.
    """

    publisher: PeerId
    shards: Shards
    peers: dict[PeerId, bool] = {}
    hosts: tuple[PeerId, ...] = ()
    slotless: frozenset[PeerId] = frozenset()
    unserved: dict[PeerId, bool] = {}
    banned: frozenset[PeerId] = frozenset()
    bans_applied: tuple[BansChanged, int] | None = None
    bans_told: dict[PeerId, bool] = {}
    shared_with: tuple[PeerId, ...] | None = None
    shared: int = 0

    def volunteers(self, without: Collection[PeerId] = ()) -> int:
        """Count the participants that have slots, other than the publisher and banned ones."""
        return len(self.peers.keys() - self.slotless - self.banned - {self.publisher, *without})

    def deserted(self, settlement: Settlement, visiting: Collection[PeerId]) -> bool:
        """Whether volunteers or visitors take part and all of them are excluded.

        One of this node's ``visiting`` tabs that was caught in an earlier job of the task gets no
        unit, so it never appears in the job. It counts all the same.
        """
        if not settlement.caught:
            return False
        mere_gateways = set(settlement.gateways.values()).difference(settlement.answered)
        workers = {*self.peers, *settlement.gateways} - mere_gateways - self.slotless
        workers.update(peer for peer in visiting if settlement.excluded.get(peer))
        return bool(workers) and workers <= settlement.excluded.keys()

    def join(self, peer: PeerId, shard: int | None = None) -> bool:
        """Add a participant, and the shard that it serves; return whether the latter is new."""
        if peer not in self.peers:
            if len(self.peers) >= PARTICIPANTS_MAX:
                return False
            self.peers[peer] = True
            self.shared_with = None
        if peer in self.hosts:
            new, self.shards.hosts[peer] = peer not in self.shards.hosts, True
            return new and shard is not None and self.shards.count > 1
        if shard is None or self.shards.count == 1 or peer == self.publisher:
            return False
        return self.shards.joined(peer, shard)

    def kept_by(self, peer: PeerId, shard: int) -> bool:
        """Add a peer that has a shard's frames without serving it; return whether that is new."""
        self.join(peer)
        return self.shards.count > 1 and peer not in self.hosts and self.shards.left(peer, shard)

    def left(self, peer: PeerId) -> None:
        """Forget a peer that has disconnected."""
        self.peers.pop(peer, None)
        self.bans_told.pop(peer, None)
        self.shared_with = None
        self.shards.gone(peer)

    def others(self, here: Sequence[PeerId]) -> tuple[PeerId, ...]:
        """Return the participants, hosts and publisher among ``here``, keeping its order."""
        always = (self.publisher, *self.hosts)
        return tuple([peer for peer in here if peer in self.peers or peer in always])

    def mates(self, shard: int, here: Sequence[PeerId]) -> tuple[PeerId, ...]:
        """Return the peers among ``here`` that want a shard's frames: members, hosts, publisher."""
        if self.shards.count == 1:
            return self.others(here)
        group, always = self.shards.members.get(shard, {}), (self.publisher, *self.hosts)
        return tuple(peer for peer in here if peer in group or peer in always)

    def sharing(self, volunteers: tuple[PeerId, ...]) -> int:
        """Count the volunteers that share this node's work, including itself.

        With one shard these are ``volunteers`` and the participants, cached while ``volunteers`` is
        the same object. With several they are the members of the served shards.
        """
        if self.shards.count > 1:
            groups = (self.shards.members.get(shard, {}) for shard in self.shards.served)
            return 1 + len({peer for group in groups for peer in group})
        if self.shared_with is not volunteers:
            others = {*volunteers, *self.peers} - self.slotless
            self.shared = len(others - {self.shards.me, self.publisher}) + 1
            self.shared_with = volunteers
        return self.shared

    def tell_excluded(self, settlement: Settlement, peers: Sequence[PeerId]) -> list[Effect]:
        """As the publisher, announce the latest peers whose answers do not count in this job."""
        excluded = tuple(sorted(list({**self.unserved, **settlement.excluded})[-EXCLUDED_MAX:]))
        return (
            [Send(tuple(peers), Excluded(settlement.job, excluded))] if peers and excluded else []
        )

    def want(
        self, settlement: Settlement, numbers: tuple[int, ...], here: Sequence[PeerId]
    ) -> list[Effect]:
        """As the publisher, ask the peers that have these units' shards for one more replica."""
        if not numbers:
            return []
        effects = self.tell_excluded(settlement, self.others(here))
        for shard, units in by_shard(settlement, numbers):
            group = self.shards.having(shard)
            peers = self.others(here) if self.shards.count == 1 else [p for p in here if p in group]
            if peers:
                effects.append(Send(tuple(peers), Wanted(settlement.job, units)))
        return effects
