"""The bans that a node knows of. ``node/handlers/bans.py`` applies and forwards them."""

from collections.abc import Collection

import msgspec

from p2pfleet.core.events import BansChanged
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.wire.messages import Blocks
from p2pfleet.core.wire.verified import VerifiedBanList

REFUSED_MAX = 1_024


class BanLists(msgspec.Struct):
    """The bans of this node, of its project's owner, and of its network layer.

    Attributes:
        applied: The keys that are banned from its jobs; ``None`` if there never were any.
        of_owner: The bans of the project's owner, if this node is that, a publisher or a host.
        of_earlier_key: The bans that a recovery keeps, on a host or the owner's node.
        at_hosts: By host, the sequence of the last list of the owner that it delivered.
        host_blocks: By host, where its visitors come from. Only the owner knows other hosts'.
        refused: The peers whose connections are refused, with the end of each ban.
    """

    applied: BansChanged | None = None
    of_owner: VerifiedBanList | None = None
    of_earlier_key: VerifiedBanList | None = None
    at_hosts: dict[PeerId, int] = {}
    host_blocks: dict[PeerId, Blocks] = {}
    refused: dict[PeerId, Millis] = {}

    def is_refused(self, peer: PeerId, now: Millis) -> bool:
        """Whether a peer's ban by the network layer still lasts."""
        return self.refused.get(peer, 0) > now

    def refuse(self, peer: PeerId, for_ms: int, now: Millis) -> None:
        """Note such a ban, or lift it if ``for_ms`` is not positive."""
        self.refused = {one: until for one, until in self.refused.items() if until > now}
        if for_ms <= 0:
            self.refused.pop(peer, None)
            return
        while len(self.refused) >= REFUSED_MAX:
            del self.refused[next(iter(self.refused))]
        self.refused[peer] = Millis(now + for_ms)

    def follow_description(self, signer: PeerId | None, hosts: Collection[PeerId]) -> None:
        """Drop the bans of a replaced key, and the visitors of removed hosts."""
        if self.of_owner is not None and self.of_owner.bans.owner != signer:
            self.of_owner = None
        self.of_earlier_key = None  # a host chooses it again
        self.host_blocks = {host: one for host, one in self.host_blocks.items() if host in hosts}
