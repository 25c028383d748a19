"""Storage challenges: a keeper proves that it has a blob to a peer that also has it.

New keepers are challenged immediately (probes), and then at intervals drawn from the sampling
secret. The verdicts go into the replica table.
"""

import hashlib
from collections.abc import Mapping, Sequence

import msgspec

from p2pfleet.core.effects import Challenge, Effect
from p2pfleet.core.model.ids import Digest, Millis, PeerId, cid_sha256
from p2pfleet.core.state.replication.copies import LocalCopies
from p2pfleet.core.state.replication.replicas import ABSENT_MAX, CustodyContext, ReplicaTable
from p2pfleet.core.state.voting.settlement import Settlement

CHALLENGE_MS = 60_000
DECLARED_MAX = 64
FIRST_CHALLENGE_MS = 5_000
PROBES_MAX = 8
PROBE_TIMEOUT_MS = 300_000
AGAIN_MS = 5_000

GOOD, ABSENT, WRONG, LOST = "good", "absent", "wrong", "lost"

Candidates = Mapping[PeerId, Sequence[Digest]]
"""By keeper, the blobs for which it may be challenged."""


def _is_comparable(table: ReplicaTable, copies: LocalCopies, digest: Digest) -> bool:
    return digest in copies.mine and digest not in copies.unsure and table.may_challenge(digest)


def _has_voted_for(table: ReplicaTable, settlement: Settlement, digest: Digest) -> bool:
    numbers = table.outputs.get(digest, ())
    # A keeper serves an output only to the voters of one unit. A host may not know the unit yet.
    unit = settlement.units.get(numbers[0]) if len(numbers) == 1 else None
    voted = unit is not None and table.me in unit.votes
    return voted and table.me in table.voters(settlement, digest)


class Challenges(msgspec.Struct):
    """The schedule of one job's challenges.

    Attributes:
        tried: When each keeper was last challenged.
        again: A first failure, which the next periodic challenge repeats.
        at: When the next periodic challenge is due.
        draws: The counter of the random draws.
        probing: Until when a keeper gets no further probe.
        declared: The latest blobs of each keeper, among which a probe looks for a shared output.
    """

    me: PeerId
    sampling_secret: bytes
    tried: dict[PeerId, Millis] = {}
    again: tuple[Digest, PeerId] | None = None
    at: Millis | None = None
    draws: int = 0
    probing: dict[PeerId, Millis] = {}
    declared: dict[PeerId, tuple[Digest, ...]] = {}

    def heard(self, keeper: PeerId, digests: tuple[Digest, ...]) -> None:
        """Note a Keep entry."""
        self.declared[keeper] = (*self.declared.get(keeper, ()), *digests)[-DECLARED_MAX:]

    def start(
        self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext
    ) -> list[Effect]:
        """Return the probes and the periodic challenge that are due."""
        settlement, now = context.settlement, context.now
        unchecked = self._unchecked(table, copies, context)
        chosen = [] if unchecked is None else self._probe(table, unchecked, now)
        if self._due(table, context):
            chosen += self._choose(table, self._comparable(table, copies, context), now)
        return [
            Challenge(settlement.job, digest, table.length(settlement, digest), peer)
            for digest, peer in chosen
        ]

    def _unchecked(
        self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext
    ) -> Candidates | None:
        """Return the blobs to probe connected keepers for; ``None`` if there is nobody to probe.

        The publisher checks every copy of an input. A volunteer checks a new keeper on an
        input that both keep, else on the model, which every keeper has fetched to open the job.
        The model proves little, so it checks it again once they share a pack or an output.
        """
        settlement = context.settlement
        peers = [
            peer
            for peer in table.custodians
            if peer != table.me and context.present(peer) and not table.discredited(peer)
            if settlement.judge or not table.has_shown_rows(peer)
        ]
        if not peers or not table.known:
            return None
        digests = [
            digest
            for digest in table.inputs
            if settlement.judge or _is_comparable(table, copies, digest)
        ]
        return {
            peer: blobs
            for peer in peers
            if (blobs := self._probes_for(peer, digests, table, settlement))
        }

    def _probes_for(
        self, peer: PeerId, inputs: list[Digest], table: ReplicaTable, settlement: Settlement
    ) -> list[Digest]:
        """Return the unchecked blobs that a keeper shares with this node, which has ``inputs``."""
        # A host that has archived a finished job serves its outputs only to the publisher.
        declared = () if peer in table.hosts else self.declared.get(peer, ())
        outputs = [one for one in declared if _has_voted_for(table, settlement, one)]
        unchecked = [
            digest
            for digest in (*inputs, *outputs)
            if peer in table.claimed.get(digest, ())
            and not (table.checked(digest, peer) or table.caught(digest, peer))
        ]
        model = Digest(cid_sha256(settlement.manifest.model))
        is_new = not settlement.judge and peer not in table.passed and model in table.inputs
        return unchecked or [model] * is_new

    def _probe(
        self, table: ReplicaTable, blobs: Candidates, now: Millis
    ) -> list[tuple[Digest, PeerId]]:
        """Choose probes, at most one in flight per keeper.

        Keepers that have passed before go first, so new keys cannot take every place.
        """
        self.probing = {peer: until for peer, until in self.probing.items() if until > now}
        waiting = [peer for peer in blobs if peer not in self.probing]
        waiting.sort(key=lambda peer: (peer not in table.passed, self.tried.get(peer, -1), peer))
        chosen = []
        for peer in waiting[: max(0, PROBES_MAX - len(self.probing))]:
            self.draws += 1
            self.probing[peer] = Millis(now + PROBE_TIMEOUT_MS)
            self.tried[peer] = now
            failed = [digest for digest in blobs[peer] if (digest, peer) in table.failed]
            among = failed or blobs[peer]
            chosen.append((among[self._drawn(b"which", len(among))], peer))
        return chosen

    def _due(self, table: ReplicaTable, context: CustodyContext) -> bool:
        """Whether a periodic challenge is due; they come sooner while a keeper has had none."""
        now = context.now
        if self.at is None:
            self.at = Millis(now + self._drawn(b"at", FIRST_CHALLENGE_MS))
        if self.at > now:
            return False
        self.draws += 1
        fresh = any(context.present(peer) and peer not in self.tried for peer in table.custodians)
        span = FIRST_CHALLENGE_MS if fresh else CHALLENGE_MS
        self.at = Millis(now + span // 2 + self._drawn(b"at", span))
        return True

    def _comparable(
        self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext
    ) -> Candidates:
        """Return by connected keeper the blobs that this node has too: kept, or voted for."""
        settlement = context.settlement
        if settlement.judge:
            digests = [d for d in (*table.inputs, *table.outputs) if d in table.claimed]
        else:
            voted = [d for d in table.claimed if _has_voted_for(table, settlement, d)]
            digests = [*{*(d for d in copies.mine if _is_comparable(table, copies, d)), *voted}]
        blobs: dict[PeerId, list[Digest]] = {}
        for digest in sorted(digests):
            for peer in table.claimed.get(digest, ()):
                skipped = peer == self.me or peer in self.probing or table.caught(digest, peer)
                if context.present(peer) and not skipped:
                    blobs.setdefault(peer, []).append(digest)
        return blobs

    def _choose(
        self, table: ReplicaTable, blobs: Candidates, now: Millis
    ) -> list[tuple[Digest, PeerId]]:
        """Choose at most one challenge: a repeat, else a doubted keeper, else the least recent."""
        again, self.again = self.again, None
        if again is not None and again[0] in blobs.get(again[1], ()):
            digest, peer = again
        elif blobs:
            doubted = [peer for peer in blobs if table.liars.get(peer)]
            peer = min(doubted or blobs, key=lambda p: (self.tried.get(p, -1), p))
            digest = blobs[peer][self._drawn(b"which", len(blobs[peer]))]
        else:
            return []
        self.tried[peer] = now
        return [(digest, peer)]

    def answered(
        self, table: ReplicaTable, digest: Digest, peer: PeerId, verdict: str, now: Millis
    ) -> bool:
        """Record a verdict; return whether it discredits the keeper altogether."""
        key = (digest, peer)
        if verdict == GOOD:
            table.failed.pop(key, None)
            table.passed.setdefault(peer, {})[digest] = True
            self.probing.pop(peer, None)
            return False
        self.probing[peer] = Millis(now + AGAIN_MS)
        if verdict not in (ABSENT, WRONG):
            return False
        failures = ABSENT_MAX if verdict == WRONG else table.failed.get(key, 0) + 1
        table.failed[key] = min(ABSENT_MAX, failures)
        # After a first failure the challenge is repeated; after the last, other blobs are tried.
        self.at = Millis(now + AGAIN_MS)
        if table.failed[key] < ABSENT_MAX:
            self.again = key
            return False
        table.liars[peer] = table.liars.get(peer, 0) + 1
        return table.discredited(peer)

    def _drawn(self, what: bytes, below: int) -> int:
        """Draw a number below ``below`` from the sampling secret."""
        draw = self.draws.to_bytes(8, "big")
        seed = hashlib.sha256(b"custody:" + what + self.sampling_secret + self.me + draw).digest()
        return int.from_bytes(seed[:8], "big") % max(1, below)
