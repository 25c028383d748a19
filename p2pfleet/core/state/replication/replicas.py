"""The replica table of one job: its blobs, who declares to keep each, and who is believed.

Keepers declare their blobs in frames, so the table survives a restart. A keeper that fails a
challenge no longer counts for that blob. It counts for no blob after a second failure, or after
the first if it has never passed. These verdicts stay local.
"""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import Manifest

GRACE_MS = 30_000
PARTED_MS = 600_000
ROUND_MS = 900_000
ABSENT_MAX = 2
LIES_MAX = 2


class CustodyContext(msgspec.Struct, frozen=True):
    """The node's view during one round of replication.

    Attributes:
        volunteers: The connected volunteers that take part in the job, sorted.
        room: Whether the quota allows so many more bytes.
        willing: Whether this node works on the job, and may start a copy.
        busy: Whether this node holds a claim on a unit.
        away: Whether the publisher is away.
        shards: The shards that this node serves; ``serves`` has those of its peers.
    """

    settlement: Settlement
    now: Millis
    volunteers: Sequence[PeerId]
    present: Callable[[PeerId], bool]
    counts: Callable[[PeerId], bool]
    room: Callable[[int], bool]
    willing: bool
    busy: Callable[[int], bool]
    away: bool
    shards: tuple[int, ...]
    serves: Mapping[PeerId, Sequence[int]]


class ReplicaTable(msgspec.Struct):
    """The blobs of a job and their keepers.

    Attributes:
        hosts: The project's hosts. One's copy counts as all ``COPIES``.
        inputs: The lengths of model, table and packs, once they are ``known``.
        shards: By pack or file of weights, the shards that need it.
        packs: Those of them that hold the inputs of units.
        outputs: Units by their certified digest; on a host by every revealed one.
        claimed: By blob, the peers that declare to keep it. ``custodians`` ever declared any.
        given: By blob and keeper, the peers that say that they have served it the blob.
        pack_keepers: By shard, the peers that declare one of its packs.
        absent: Since when a peer is away. It counts for ``grace_ms``, or for at least
            ``PARTED_MS`` if it ``parted`` in good order.
        trial_until: By blob, until when its keepers count without having passed a challenge.
        passed: By keeper, the blobs that it has proved to have.
        failed: Failed challenges by blob and keeper; ``liars`` counts each keeper's failed blobs.
        uncheckable: Inputs of which the publisher has no copy to compare with.
        kept_inputs: How many inputs each peer keeps; counted again when ``claims_changed``.
        ordered: The last argument and result of :meth:`input_sources`.
    """

    me: PeerId
    grace_ms: int
    hosts: tuple[PeerId, ...] = ()
    known: bool = False
    inputs: dict[Digest, int] = {}
    shards: dict[Digest, tuple[int, ...]] = {}
    packs: frozenset[Digest] = frozenset()
    outputs: dict[Digest, list[int]] = {}
    claimed: dict[Digest, dict[PeerId, bool]] = {}
    custodians: dict[PeerId, bool] = {}
    given: dict[Digest, dict[PeerId, dict[PeerId, bool]]] = {}
    pack_keepers: dict[int, dict[PeerId, bool]] = {}
    absent: dict[PeerId, Millis] = {}
    parted: dict[PeerId, bool] = {}
    trial_until: dict[Digest, Millis] = {}
    passed: dict[PeerId, dict[Digest, bool]] = {}
    failed: dict[tuple[Digest, PeerId], int] = {}
    liars: dict[PeerId, int] = {}
    uncheckable: dict[Digest, bool] = {}
    kept_inputs: dict[PeerId, int] = {}
    claims_changed: bool = True
    ordered: tuple[tuple[PeerId, ...], tuple[PeerId, ...]] | None = None

    def give(self, digest: Digest, giver: PeerId, keeper: PeerId) -> bool:
        """Note that ``giver`` has served a blob to ``keeper``; return whether that is news."""
        givers = self.given.setdefault(digest, {}).setdefault(keeper, {})
        is_new, givers[giver] = giver not in givers, True
        return is_new

    def was_given(
        self, digest: Digest, peer: PeerId, is_entitled: Callable[[PeerId], bool]
    ) -> bool:
        """Whether a blob has reached ``peer`` by keepers, from this node or an entitled one."""
        given, found = self.given.get(digest, {}), [peer]
        for keeper in found:
            for giver in given.get(keeper, ()):
                if giver == self.me or is_entitled(giver):
                    return True
                if giver not in found:
                    found.append(giver)
        return False

    def has_shown_rows(self, peer: PeerId) -> bool:
        """Whether a keeper has passed a challenge on a pack or an output."""
        return any(one in self.packs or one in self.outputs for one in self.passed.get(peer, ()))

    def may_challenge(self, digest: Digest) -> bool:
        """Whether other keepers know that this one may read a blob, as a challenge does."""
        is_public = digest in self.inputs and digest not in self.packs
        return is_public or self.me in self.hosts or self.me in self.given.get(digest, ())

    def caught(self, digest: Digest, peer: PeerId) -> bool:
        """Whether a peer's Keep for a blob no longer counts, because it failed challenges."""
        if not self.failed and not self.liars:
            return False
        failed = self.failed.get((digest, peer), 0) >= ABSENT_MAX
        return failed or self.discredited(peer)

    def discredited(self, peer: PeerId) -> bool:
        """Return whether none of a peer's Keep entries count."""
        return self.liars.get(peer, 0) >= (LIES_MAX if peer in self.passed else 1)

    def checked(self, digest: Digest, peer: PeerId) -> bool:
        """Whether a keeper's copy has passed a challenge, or cannot be challenged."""
        return digest in self.passed.get(peer, ()) or digest in self.uncheckable

    def keepers(self, digest: Digest, context: CustodyContext) -> list[PeerId]:
        """Return the believed keepers of a blob that are connected or in their grace period.

        The list is sorted, and includes this node if it keeps the blob.
        """
        return [
            peer
            for peer in sorted(self.claimed.get(digest, ()))
            if peer == self.me or self._counts(digest, peer, context)
        ]

    def _counts(self, digest: Digest, peer: PeerId, context: CustodyContext) -> bool:
        if self.caught(digest, peer) or not (context.counts(peer) or peer in self.hosts):
            return False
        if not self._was_served(digest, peer, context.settlement.manifest):
            return False
        # The trial belongs to the blob: a trial per key could be renewed with fresh keys.
        on_trial = context.now < self.trial_until.get(digest, context.now + 1)
        return (on_trial or peer in self.passed) and self._reachable(peer, context)

    def _was_served(self, digest: Digest, peer: PeerId, manifest: Manifest) -> bool:
        """Whether a keeper can have a blob. Only with one shard does every node hear each Gave.

        One that has a pack from another job is given nothing, but passes a challenge.
        """
        if digest not in self.packs or manifest.shards > 1 or digest in self.passed.get(peer, ()):
            return True
        stores = (manifest.publisher, *self.hosts)
        return peer in stores or self.was_given(digest, peer, stores.__contains__)

    def _reachable(self, peer: PeerId, context: CustodyContext) -> bool:
        return context.present(peer) or self._in_grace(peer, context.now)

    def _in_grace(self, peer: PeerId, now: Millis) -> bool:
        grace_ms = max(self.grace_ms, PARTED_MS) if peer in self.parted else self.grace_ms
        return now - self.absent.get(peer, now) < grace_ms

    def gone(self, now: Millis) -> list[PeerId]:
        """Return the peers whose grace period has ended, sorted."""
        return sorted(peer for peer in self.absent if not self._in_grace(peer, now))

    def holders(self, digest: Digest, context: CustodyContext) -> list[PeerId]:
        """Return the keepers of a blob, and for an output also its voters; sorted."""
        found = set(self.keepers(digest, context))
        for peer in self.voters(context.settlement, digest):
            if peer == self.me or (context.counts(peer) and self._reachable(peer, context)):
                found.add(peer)
        return sorted(found)

    def copies(self, holders: Sequence[PeerId]) -> int:
        """Return how many copies the ``holders`` of a blob stand for."""
        return max(len(holders), COPIES * any(peer in self.hosts for peer in holders))

    def host_has_inputs(self, present: Callable[[PeerId], bool]) -> bool:
        """Whether a connected host declares every input, and has failed no challenge for one."""
        return self.known and any(
            all(host in self.claimed.get(d, ()) and not self.caught(d, host) for d in self.inputs)
            for host in filter(present, self.hosts)
        )

    def voters(self, settlement: Settlement, digest: Digest) -> dict[PeerId, int]:
        """Return the voters of an output, with the length that each has declared."""
        return {
            peer: length
            for number in self.outputs.get(digest, ())
            if (unit := settlement.units.get(number)) is not None
            for peer, length in unit.holders(digest)
        }

    def sources(self, digest: Digest, present: Callable[[PeerId], bool]) -> list[PeerId]:
        """Return the connected peers that declare a blob: hosts first, those that failed last."""
        keepers = [peer for peer in self.claimed.get(digest, ()) if present(peer)]
        return sorted(
            (peer for peer in keepers if peer != self.me),
            key=lambda peer: (self.failed.get((digest, peer), 0), peer not in self.hosts, peer),
        )

    def input_sources(self, everybody: Sequence[PeerId], first: PeerId) -> tuple[PeerId, ...]:
        """Order peers as sources of inputs: the publisher ``first``, then keepers, then others."""
        if not self.kept_inputs:
            return tuple(everybody)
        if self.ordered is None or self.ordered[0] != everybody:
            many = self.kept_inputs
            ordered = sorted(everybody, key=lambda p: (p != first, -many.get(p, 0), p))
            self.ordered = (tuple(everybody), tuple(ordered))
        return self.ordered[1]

    def part(self, peer: PeerId, settlement: Settlement) -> None:
        """Note that a peer has moved to another shard in good order, and keeps what it held."""
        if peer in self.custodians or peer in settlement.answered:
            self.parted[peer] = True

    def refresh(self, context: CustodyContext) -> None:
        """Note which keepers and voters are away, and count each keeper's inputs."""
        for peer in {**self.custodians, **context.settlement.answered}:
            if context.present(peer):
                self.absent.pop(peer, None)
                self.parted.pop(peer, None)
            else:
                self.absent.setdefault(peer, context.now)
        self.ordered = None
        if not self.claims_changed:
            return
        self.claims_changed = False
        self.kept_inputs, self.pack_keepers = {}, {}
        for digest in self.inputs:
            for peer in self.claimed.get(digest, ()):
                if not self.caught(digest, peer):
                    self.kept_inputs[peer] = self.kept_inputs.get(peer, 0) + 1
                    for shard in self.shards[digest] if digest in self.packs else ():
                        self.pack_keepers.setdefault(shard, {})[peer] = True

    def lasting(self, settlement: Settlement, digest: Digest) -> bool:
        """Whether an output is certified, so that the publisher may still need it."""
        for number in self.outputs.get(digest, ()):
            unit = settlement.units.get(number)
            certificate = unit.certificate if unit and unit.state == "certified" else None
            if certificate is not None and certificate.digest == digest:
                return True
        return False

    def length(self, settlement: Settlement, digest: Digest) -> int:
        """Return a blob's length in bytes; where voters disagree, the commonest one."""
        if digest in self.inputs:
            return self.inputs[digest]
        lengths = sorted(self.voters(settlement, digest).values())
        return max(lengths, key=lengths.count, default=0)

    def kept(self, context: CustodyContext) -> dict[Digest, int]:
        """Count the copies of each input.

        The publisher counts only copies that passed a challenge. In a job of several shards it
        cannot connect to every keeper, and takes the word of those that are not connected.
        """

        def counts(digest: Digest, peer: PeerId) -> bool:
            if not context.settlement.judge or self.checked(digest, peer):
                return True
            unseen = not (context.present(peer) or peer in self.hosts)
            return context.settlement.manifest.shards > 1 and unseen

        return {
            digest: self.copies([p for p in self.keepers(digest, context) if counts(digest, p)])
            for digest in self.inputs
        }

    def kept_outputs(self, context: CustodyContext) -> tuple[int, int]:
        """Count the certified outputs, and those of them that have all their copies."""
        lasting = [digest for digest in self.outputs if self.lasting(context.settlement, digest)]
        kept = sum(self.copies(self.holders(d, context)) >= COPIES for d in lasting)
        return len(lasting), kept
