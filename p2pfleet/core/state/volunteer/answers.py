"""This node's answers: commit and reveal them in batches, and compare them with other answers.

An answer is a durably stored output. If another peer's output leads the vote and may be within
tolerance, the two are compared, and the other output is endorsed if they match.
"""

from collections.abc import Callable, Sequence

import msgspec

from p2pfleet.core.effects import (
    CheckCommitments,
    Compare,
    Effect,
    MakeCommitments,
    OpenedCommitment,
    OwnSeed,
    SaveSeed,
)
from p2pfleet.core.model.ids import Digest, FrameHash, Millis, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.rules.commitment import seed_hash
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.state.voting.units import ATTEMPT_MAX, ATTEMPTS_A_PEER
from p2pfleet.core.wire.messages import (
    COMMIT_ITEMS_MAX,
    SEEN_MAX,
    Commit,
    CommitItem,
    Endorse,
    Entry,
    Reveal,
    RevealItem,
)

COMPARE_RETRY_MS = 3_000


class Batch(msgspec.Struct):
    """Answers that are committed to with one seed.

    ``frame`` and ``index`` locate the Commit entry once it is signed. ``looked`` says that the
    others' commitments were counted, and need no recount until one of the ``units`` changes.
    """

    own: OwnSeed
    frame: FrameHash | None = None
    index: int = 0
    reveal_by: Millis = Millis(0)
    revealed: bool = False
    looked: bool = False
    units: frozenset[int] = frozenset()

    @classmethod
    def of(cls, own: OwnSeed) -> Batch:
        """Return a batch whose Commit is in no frame yet."""
        return cls(own, units=frozenset([item.unit for item in own.items]))


class Answers(msgspec.Struct):
    """Own answers between execution and reveal, and what is known of others' answers.

    Attributes:
        known: Own outputs by unit, as (digest, length). ``outputs`` holds the units by digest.
        hearsay: Units whose answer is known only from an own frame that peers sent back.
        ready: Answers that wait while the commitments to ``making`` are computed.
        unwritten: Seeds from before a restart for which no frame was found, by their hashes.
        opened: By (unit, attempt, peer), whether the check of that commitment has finished.
        compared: By (unit, digest), the verdict of comparing another's output with the own.
        endorsing: By unit, the last attempt in which another's output was endorsed.
        compare_at: When to examine a unit again, to compare or to commit.
    """

    me: PeerId
    known: dict[int, tuple[Digest, int]] = {}
    outputs: dict[Digest, list[int]] = {}
    hearsay: dict[int, bool] = {}
    ready: list[RevealItem] = []
    making: tuple[RevealItem, ...] = ()
    batches: list[Batch] = []
    unwritten: dict[bytes, OwnSeed] = {}
    opened: dict[tuple[int, int, PeerId], bool] = {}
    compared: dict[tuple[int, Digest], str] = {}
    endorsing: dict[int, int] = {}
    compare_at: dict[int, Millis] = {}

    def restore(self, seeds: tuple[OwnSeed, ...]) -> None:
        """Restore the commitments from before a restart; :meth:`written` finds their frames."""
        for own in seeds:
            self.batches.append(Batch.of(own))
            for item in own.items:
                self._answer(item.unit, item.digest, item.length)

    def restored(self) -> None:
        """Forget the answers whose Commit is in no restored frame, so that they run again."""
        for batch in self.batches:
            if batch.frame is None:
                self.unwritten[batch.own.seed_hash] = batch.own
                for item in batch.own.items:
                    self.known.pop(item.unit, None)
        self.batches = [batch for batch in self.batches if batch.frame is not None]

    def add(self, number: int, digest: Digest, length: int) -> None:
        """Queue a durably stored output for commitment."""
        self._answer(number, digest, length)
        self.ready.append(RevealItem(number, 0, digest, length))

    def _answer(self, number: int, digest: Digest, length: int) -> None:
        self.known[number] = (digest, length)
        self.outputs.setdefault(digest, []).append(number)

    def heard(self, item: RevealItem) -> None:
        """Note an answer that is revealed in an own frame which this node had lost."""
        if item.unit not in self.known:
            self._answer(item.unit, item.digest, item.length)
            self.hearsay[item.unit] = True
        # Another commitment to it would add nothing.
        self.ready = [each for each in self.ready if each.unit != item.unit]

    def lost(self, number: int) -> None:
        """Forget a unit's output, which is gone."""
        self.known.pop(number, None)
        if any(item.unit == number for item in self.making):
            self.making = ()

    def wanted(self, settlement: Settlement, numbers: Sequence[int]) -> None:
        """Allow ``hearsay`` units to run again if the publisher wants them although certified.

        The publisher must then lack their outputs, and this node has lost its own.
        """
        for number in numbers:
            unit = settlement.units.get(number)
            if number in self.hearsay and unit is not None and unit.state == "certified":
                del self.hearsay[number]
                self.known.pop(number, None)

    def owing(self) -> list[int]:
        """Return the units whose answers are not revealed yet."""
        numbers = [item.unit for item in (*self.ready, *self.making)]
        for batch in self.batches:
            numbers += [item.unit for item in batch.own.items]
        return numbers

    # ---- commit and reveal -------------------------------------------------------------------

    def commit(self, settlement: Settlement) -> list[Effect]:
        """Request commitments to the ready answers, unless a request is in flight."""
        if self.making or not self.ready:
            return []
        items = self.ready[:COMMIT_ITEMS_MAX]
        if settlement.manifest.shards > 1:  # a frame holds commitments of one shard
            first = settlement.shard(items[0].unit)
            items = [item for item in items if settlement.shard(item.unit) == first]
        taken = {id(item) for item in items}
        self.ready = [item for item in self.ready if id(item) not in taken]
        # Use the current attempts: a peer may have revealed since the unit was run.
        self.making = tuple(
            RevealItem(item.unit, self._attempt(settlement, item.unit), item.digest, item.length)
            for item in items
        )
        return [MakeCommitments(settlement.job, self.making)]

    def committed(
        self,
        settlement: Settlement,
        seed: bytes,
        items: tuple[RevealItem, ...],
        commitments: tuple[bytes, ...],
    ) -> tuple[list[Entry], list[Effect]]:
        """Return the Commit entry for new commitments, and the effect that stores their seed."""
        if not set(items) <= set(self.making):
            return [], []  # requested before the job was left; it is requested again
        self.making = ()
        if not items:
            return [], []
        own = OwnSeed(seed_hash(seed), seed, items)
        self.batches.append(Batch.of(own))
        entry = Commit(
            own.seed_hash,
            tuple(
                CommitItem(item.unit, item.attempt, commitment)
                for item, commitment in zip(items, commitments, strict=True)
            ),
        )
        return [entry], [SaveSeed(settlement.job, own)]

    def written(
        self, settlement: Settlement, frame: FrameHash, entries: tuple[Entry, ...], now: Millis
    ) -> None:
        """Note where a signed own frame holds commitments, and which it reveals."""
        for index, entry in enumerate(entries):
            if isinstance(entry, Commit):
                lost = self.unwritten.pop(entry.seed_hash, None)
                if lost is not None:  # its frame was lost when a backup was restored
                    self.batches.append(Batch.of(lost))
                    for item in lost.items:
                        if item.unit not in self.known:
                            self._answer(item.unit, item.digest, item.length)
                for batch in self.batches:
                    if batch.own.seed_hash == entry.seed_hash:
                        batch.frame, batch.index = frame, index
                        batch.reveal_by = Millis(now + settlement.manifest.trust.window_ms)
            elif isinstance(entry, Reveal):
                self.batches = [b for b in self.batches if b.own.seed != entry.seed]

    def _attempt(self, settlement: Settlement, number: int) -> int:
        """Return the first attempt, from the current one, without an own commitment or a reveal.

        Peers count only an author's first commitment in an attempt. An attempt whose authors have
        all lost their seeds stays current forever.
        """
        unit = settlement.unit(number)
        taken = [each.attempt for each in unit.commits.get(self.me, ())]
        attempt = unit.attempt
        while attempt < ATTEMPT_MAX and (attempt in taken or attempt in unit.revealed):
            attempt += 1
        return attempt

    def reveal(
        self, settlement: Settlement, now: Millis, counts: Counts, patient: bool = False
    ) -> list[Entry]:
        """Reveal batches whose window has ended or, unless ``patient``, that have enough peers."""
        entries: list[Entry] = []
        for batch in self.batches:
            if batch.frame is None or batch.revealed:
                continue
            waits = batch.reveal_by > now
            if waits and patient:
                batch.looked = False
                continue
            known = batch.looked and not settlement.all_dirty
            if waits and known and batch.units.isdisjoint(settlement.dirty):
                continue
            batch.looked = True
            if waits and not all(
                item.attempt in settlement.unit(item.unit).revealed
                or settlement.enough(item.unit, item.attempt, counts)
                for item in batch.own.items
            ):
                continue
            batch.revealed = True
            seen: dict[FrameHash, int] = {}
            for item in batch.own.items:
                for peer, commits in settlement.unit(item.unit).commits.items():
                    for each in commits:
                        if each.frame not in seen and each.attempt == item.attempt and counts(peer):
                            seen[each.frame] = settlement.checks(peer)
            # If too many frames were seen, name those of the most trusted authors.
            best = sorted(seen, key=lambda frame: (-seen[frame], frame))[:SEEN_MAX]
            entries.append(
                Reveal(
                    batch.frame,
                    batch.index,
                    batch.own.seed,
                    batch.own.items,
                    tuple(sorted(best)),
                )
            )
        return entries

    def leave(self, settlement: Settlement) -> list[Entry]:
        """Reveal every written commitment now; commitments in the making are requested again."""
        self.ready = [*self.making, *self.ready]
        self.making = ()
        written = [batch for batch in self.batches if batch.frame is not None]
        for batch in written:
            batch.reveal_by = Millis(0)
        return self.reveal(settlement, Millis(0), lambda peer: True)

    def reveals(self) -> list[Millis]:
        """Return the deadlines of the unrevealed commitments."""
        return [
            batch.reveal_by
            for batch in self.batches
            if batch.frame is not None and not batch.revealed
        ]

    # ---- what others revealed ----------------------------------------------------------------

    def due(self, now: Millis) -> list[int]:
        """Remove and return the units whose ``compare_at`` has come."""
        if not self.compare_at:
            return []
        ready = [number for number, at in self.compare_at.items() if at <= now]
        for number in ready:
            del self.compare_at[number]
        return ready

    def examine(
        self,
        settlement: Settlement,
        numbers: list[int],
        now: Millis,
        counts: Counts,
        present: Callable[[PeerId], bool],
    ) -> list[Effect]:
        """Take the next step for answered units that have changed.

        Check others' commitments to the same bytes, compare other outputs with the own, and commit
        again where the own vote came too late to count.
        """
        effects: list[Effect] = []
        by_digest: dict[Digest, list[OpenedCommitment]] = {}
        committing, written = self._committing(), {batch.frame for batch in self.batches}
        soft = settlement.soft
        for number in numbers:
            answer = self.known.get(number)
            if answer is None or (unit := settlement.units.get(number)) is None:
                continue
            for peer in sorted(unit.votes):
                if peer == self.me:
                    continue
                for vote in unit.votes[peer]:
                    key = (number, vote.attempt, peer)
                    if vote.digest == answer[0] and key not in self.opened:
                        self.opened[key] = False
                        by_digest.setdefault(vote.digest, []).append(
                            OpenedCommitment(number, vote.attempt, peer, vote.seed, vote.commitment)
                        )
            # The publisher counts fewer peers, so it may want more of a unit that is certified
            # here.
            if unit.state not in ("open", "contested") and unit.asked <= unit.replicas:
                if soft and self._endorses_late(settlement, number, now):
                    effects.extend(self._compare(settlement, number, now, present))
                continue
            mine = unit.last_vote(self.me)
            if mine is None:
                if number not in committing:
                    self._say_anew(settlement, number, now, written)
                continue
            if number not in committing and self._left_out(settlement, number, now, counts):
                self.ready.append(RevealItem(number, unit.attempt, *answer))
            if soft:
                effects.extend(self._compare(settlement, number, now, present))
        for digest, items in by_digest.items():
            effects.append(CheckCommitments(settlement.job, digest, tuple(items)))
        return effects

    def _endorses_late(self, settlement: Settlement, number: int, now: Millis) -> bool:
        """Whether to compare although the unit is certified without this vote.

        The publisher of several shards could not fetch this output, and would execute the unit.
        """
        unit = settlement.units[number]
        recent = unit.state == "certified" and now - unit.latest_vote < ballots.ENDORSED_BY_MS
        return recent and settlement.manifest.shards > 1 and self.me in unit.votes

    def _say_anew(
        self, settlement: Settlement, number: int, now: Millis, written: set[FrameHash | None]
    ) -> None:
        """Commit to an answer again if the seed of the last own commitment is lost.

        Wait one window first: peers may still send back the lost frame that reveals it.
        """
        unit = settlement.units[number]
        owed = unit.waiting(self.me)
        if owed is None or len(unit.commits[self.me]) >= ATTEMPTS_A_PEER:
            return
        if owed.frame in written:
            return
        at = Millis(owed.seen + settlement.manifest.trust.window_ms)
        if at > now:
            self.compare_at.setdefault(number, at)
        else:
            self.ready.append(RevealItem(number, unit.attempt, *self.known[number]))

    def _left_out(self, settlement: Settlement, number: int, now: Millis, counts: Counts) -> bool:
        """Whether the own vote fails to count together with those of the peers that agree."""
        unit = settlement.units[number]
        mine = unit.votes[self.me]
        if len(unit.votes) == 1 and not unit.endorsed:
            return False
        if self._attempt(settlement, number) in unit.revealed:  # no attempt is left
            return False
        if unit.waiting(self.me) is not None:
            return False
        if len(unit.commits[self.me]) >= ATTEMPTS_A_PEER:
            return False
        supported = []
        # Wait for the checks of matching commitments: a false one displaces no vote.
        if not any(
            peer != self.me
            and vote.digest == mine[-1].digest
            and not self.opened.get((number, vote.attempt, peer), False)
            for peer, votes in unit.votes.items()
            for vote in votes
        ):
            supported.append(mine[-1].digest)
        supported.extend(
            each.digest for each in unit.endorsed.get(self.me, ()) if each.own == mine[-1].ref
        )
        return any(
            ballots.supporters(settlement, number, digest, now, counts) != [self.me]
            and not ballots.counts_for(settlement, number, self.me, digest, now, counts)
            # The majority's digest may not lead only because its votes do not count together yet.
            and (
                unit.leading == digest
                or ballots.would_hold(settlement, number, digest, now, counts)
            )
            for digest in supported
        )

    def _committing(self) -> set[int]:
        """Return the units whose own commitment is not in a signed frame yet."""
        unwritten = [batch.units for batch in self.batches if batch.frame is None]
        return {item.unit for item in (*self.ready, *self.making)}.union(*unwritten)

    def _compare(
        self,
        settlement: Settlement,
        number: int,
        now: Millis,
        present: Callable[[PeerId], bool],
    ) -> list[Effect]:
        unit = settlement.units[number]
        digest, mine = unit.leading, self.known[number][0]
        if digest is None or digest == mine:
            return []
        earlier = unit.endorsed.get(self.me, ())
        if len(earlier) >= ATTEMPTS_A_PEER or any(e.attempt >= unit.attempt for e in earlier):
            return []
        # After a new commitment, the endorsement is repeated with the new vote.
        latest = unit.last_vote(self.me)
        theirs = [each for each in earlier if each.digest == digest]
        if any(latest is not None and each.own == latest.ref for each in theirs):
            return []
        known = self.compared.get((number, digest))
        again = theirs and known == "same"
        if (known is not None and not again) or number in self.compare_at:
            return []
        holders = unit.holders(digest)
        nodes = settlement.nodes_of(peer for peer, _ in holders)
        sources = tuple(peer for peer in nodes if present(peer) or peer == self.me)
        if not sources:
            self.compare_at[number] = Millis(now + COMPARE_RETRY_MS)
            return []
        self.compared[number, digest] = "under way"
        ref = BlobRef(cid_from_sha256(digest), 0, holders[0][1], bytes(digest))
        return [Compare(settlement.job, number, ref, mine, sources)]

    def compared_with(
        self, settlement: Settlement, number: int, digest: Digest, verdict: str, now: Millis
    ) -> list[Entry]:
        """Record the verdict of a comparison, and endorse the other output if it matches."""
        if verdict == "unavailable":
            self.compared.pop((number, digest), None)
            self.compare_at[number] = Millis(now + COMPARE_RETRY_MS)
            return []
        self.compared[number, digest] = verdict
        unit = settlement.unit(number)
        mine = unit.last_vote(self.me)
        attempt = unit.attempt
        if verdict != "same" or mine is None or mine.digest == digest:
            return []
        if any(each.attempt >= attempt for each in unit.endorsed.get(self.me, ())):
            return []
        # Two endorsements in one attempt would prove a fault; the first may not be signed yet.
        if self.endorsing.get(number, -1) >= attempt:
            return []
        self.endorsing[number] = attempt
        return [Endorse(number, attempt, mine.ref, digest)]
