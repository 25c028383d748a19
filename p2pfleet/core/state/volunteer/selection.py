"""Choose the units that a volunteer claims next (``protocol/claims.md``)."""

from collections.abc import Callable, Collection, Container, Iterable
from itertools import islice

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.rules import claims as rule
from p2pfleet.core.rules import shards
from p2pfleet.core.rules.terms import LEASE_BATCHES
from p2pfleet.core.state.volunteer import backups
from p2pfleet.core.state.volunteer.assignments import Assignments, ExpectedWorkers, Picks
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import AuthorPosition, Manifest

SCAN_UNITS = 4_096
SCAN_OTHERS = 256
"""How many units that are assigned to others are passed over in search of an own one."""
NEGLECTED_MS = 10_000
"""A unit that has waited this long for a further vote is stolen before own units are taken."""
BARRED_MS = 60_000


class ClaimContext(msgspec.Struct, frozen=True):
    """The node's view during one round of a volunteer.

    Attributes:
        sources: Returns the peers that may have the job's inputs.
        volunteers: Returns how many volunteers share the work, including this one.
        cpu_share: Returns the job's share of the cores, up to 1; 0 while other jobs go first.
        could_copy: Whether another volunteer's output for a unit is here.
        other_class: Whether a unit is left to another numeric class.
        expected: Returns the other expected workers of a shard.
        has_frames: Whether all frames of a shard below a position are here.
        private: Whether the job is private; its keys go only to the replicas that a unit needs.
        quiet: Whether the publisher has long been away, so that new work is unlikely.
    """

    now: Millis
    counts: Counts
    paused: bool
    permission: Permission
    publisher_away: bool
    sources: Callable[[], tuple[PeerId, ...]]
    volunteers: Callable[[], int]
    cpu_share: Callable[[Millis], float]
    could_copy: Callable[[int], bool]
    other_class: Callable[[int], bool]
    expected: Callable[[int], ExpectedWorkers]
    has_frames: Callable[[int, AuthorPosition], bool]
    private: bool = False
    quiet: bool = False


class UnitSelector(msgspec.Struct):
    """Scans the units of the ``served`` shards in this volunteer's order of preference.

    Attributes:
        places: Each unit's index in ``order``. The next scan starts at ``cursor``.
        refused: Units that this machine leaves to others, or has reported as failed.
        eligible_at: A cache of when the lottery admits this volunteer to each unit.
        eligible_by: The cache's key: the trust snapshot's number, and whether it is in debt.
        keyless: Private units whose key did not come. They are tried again after all others.
    """

    me: PeerId
    served: dict[int, bool] = {}
    order: list[int] = []
    places: dict[int, int] = {}
    cursor: int = 0
    refused: dict[int, bool] = {}
    eligible_at: dict[int, Millis] = {}
    eligible_by: tuple[int, bool] = (-1, False)
    keyless: dict[int, bool] = {}

    def prefer(self, terms: Manifest, *groups: Iterable[int]) -> None:
        """Scan these units from now on, one group after the other."""
        job = terms.salt, terms.units, terms.shards
        self.order = [n for numbers in groups for n in rule.preferred(*job, numbers, self.me)]
        self.places = {number: place for place, number in enumerate(self.order)}
        self.cursor = 0

    def serve(self, settlement: Settlement, served: tuple[int, ...]) -> None:
        """Work on the units of these shards from now on, and on no others."""
        terms = settlement.manifest
        self.served = dict.fromkeys(served, True)
        parts = (shards.units_of(terms.salt, terms.units, terms.shards, one) for one in served)
        self.prefer(terms, *parts)
        settlement.all_dirty = True
        for number in [n for n in settlement.begun if settlement.shard(n) not in self.served]:
            del settlement.begun[number]

    def undecided(self, settlement: Settlement) -> int:
        """Return how many units of the served shards are still open."""
        if settlement.manifest.shards == 1:
            return settlement.count("open")
        return sum(settlement.undecided(shard) for shard in self.served)

    def pick(
        self,
        settlement: Settlement,
        context: ClaimContext,
        assignments: Assignments,
        taken: tuple[Container[int], Container[int]],
        room: int,
    ) -> Picks:
        """Choose up to ``room`` units, apart from the ``taken`` ones: those held, and answered.

        Units that are assigned to this volunteer come before those of others. Of each kind, units
        that others have begun come first, so that they reach their quorum. Last come those on
        which this volunteer's vote would not count yet, or would make another's work needless.
        """
        picked: Picks = {}
        if room <= 0:
            return picked
        now, (held, answered) = context.now, taken

        def free(number: int) -> bool:
            return not (number in held or number in answered or number in self.refused)

        by = (settlement.snapshot_number, settlement.in_debt(self.me, now))
        if self.eligible_by != by:
            self.eligible_at.clear()
            self.eligible_by = by
        theirs: Picks = {}
        futile: Picks = {}
        # A slow newcomer that trusted volunteers always overtake could never earn trust.
        suffices = settlement.suffices(self.me)
        begun = [number for number in settlement.begun if free(number) and number in self.places]
        for number in sorted(begun, key=self.places.__getitem__):
            if len(picked) >= room:
                return picked
            if self._wants(settlement, number, context) and not context.other_class(number):
                rivals = self._rivals(settlement, assignments, number, context)
                surplus = self._is_futile(settlement, number, context)
                if surplus and context.publisher_away:  # one check will make the other votes count
                    continue
                overtakes = suffices and settlement.leases.claimants(number, now)
                leaves = suffices and _awaits_newcomer(settlement, number, now)
                if surplus or overtakes or leaves or number in self.keyless:
                    futile[number] = rivals
                    continue
                unit = settlement.units.get(number)
                neglected = unit and unit.votes and now - unit.latest_vote >= NEGLECTED_MS
                (picked if rivals is None or neglected else theirs)[number] = rivals
        total, start, most = len(self.order), self.cursor, len(theirs) + room + SCAN_OTHERS
        passed_over: int | None = None
        for step in range(min(total, SCAN_UNITS)):
            if len(picked) >= room or len(theirs) >= most:
                break
            place = (start + step) % total
            number, self.cursor = self.order[place], (place + 1) % total
            if (
                number not in settlement.begun
                and free(number)
                and self._wants(settlement, number, context)
            ):
                rivals = self._rivals(settlement, assignments, number, context)
                (picked if rivals is None else theirs)[number] = rivals
                if rivals is not None and passed_over is None:
                    passed_over = place
        if passed_over is not None:
            self.cursor = passed_over
        return picked | dict(islice((theirs | futile).items(), room - len(picked)))

    def _is_futile(self, settlement: Settlement, number: int, context: ClaimContext) -> bool:
        """Whether this is one newcomer too many: the unit waits for a voter that has a check."""
        if not settlement.trusting or settlement.checks(self.me):
            return False
        unit = settlement.units.get(number)
        peers = {*settlement.flying(number, context.now, context.counts)}
        peers.update(filter(context.counts, unit.votes) if unit else ())
        return len(peers) >= settlement.of_newcomers and not any(map(settlement.checks, peers))

    def backups(
        self,
        settlement: Settlement,
        context: ClaimContext,
        assignments: Assignments,
        taken: tuple[Container[int], Container[int]],
        room: int,
        late: frozenset[PeerId],
    ) -> Picks:
        """Choose up to ``room`` units that wait for ``late`` peers, once all units are begun."""
        if not late or context.private or self.undecided(settlement) > len(settlement.begun):
            return {}
        theirs = {number for peer in late for number in settlement.leases.holding[peer]}
        found = [
            (number, self._rivals(settlement, assignments, number, context, late))
            for number in sorted(theirs & self.places.keys(), key=self.places.__getitem__)
            if not any(number in each for each in (*taken, self.refused))
            and backups.wanted(settlement, number, late, context.now, context.counts)
            and self._wants(settlement, number, context, late)
            and not context.other_class(number)
        ]
        return dict(sorted(found, key=lambda each: each[1] is not None)[:room])

    def _rivals(
        self,
        settlement: Settlement,
        assignments: Assignments,
        number: int,
        context: ClaimContext,
        late: Collection[PeerId] = (),
    ) -> list[PeerId] | None:
        """Return the workers that may claim a unit ahead of this volunteer.

        ``None`` means that the unit needs this volunteer even if all of them do: it is assigned to
        it.
        """
        now, counts = context.now, context.counts
        shard, unit = settlement.shard(number), settlement.units.get(number)
        flying = [peer for peer in settlement.flying(number, now, counts, late) if peer != self.me]
        rivals = [
            peer
            for peer in assignments.before_me(
                settlement.manifest.salt, shard, settlement.run(number)
            )
            if peer not in flying
            and peer not in late
            and (unit is None or not (peer in unit.commits or peer in unit.failures))
            and counts(peer)
            and settlement.eligible(number, peer, now)
        ]
        mine = settlement.missing(number, [*flying, *rivals], now)
        return None if mine and assignments.expected[shard].complete else rivals

    def _wants(
        self,
        settlement: Settlement,
        number: int,
        context: ClaimContext,
        late: Collection[PeerId] = (),
    ) -> bool:
        # This takes a quarter of a volunteer's time in the core, so the cheap tests come first.
        unit = settlement.units.get(number)
        if (unit is not None and unit.final) or not budget.affordable(settlement, number):
            return False
        now = context.now
        at = self.eligible_at.get(number) if settlement.in_lottery(now) else now
        if at is None:
            at = self.eligible_at[number] = settlement.eligible_at(number, self.me, now)
        owed = None if unit is None else unit.waiting(self.me)
        if owed is not None and now - owed.seen < settlement.debt_ms:
            return False  # an own commitment cannot be revealed: let others go first
        if unit is not None and unit.state == "certified" and unit.asked <= unit.replicas:
            return False
        if at > now:
            return False
        others = [p for p in settlement.flying(number, now, context.counts, late) if p != self.me]
        if owed is not None and others:
            return False
        if not settlement.missing(number, others, now):
            return False
        # A volunteer that could copy the answer waits, while one that could not may still come.
        return not context.could_copy(number) or (
            not context.publisher_away and now - settlement.units[number].latest_vote > BARRED_MS
        )


def _awaits_newcomer(settlement: Settlement, number: int, now: Millis) -> bool:
    """Whether a long batch of prompts has a first answer, which a newcomer may still second.

    A trusted volunteer decides another batch alone meanwhile, and one check serves both newcomers.
    """
    unit, lease_ms = settlement.units.get(number), settlement.manifest.lease_ms
    if not settlement.drafting or lease_ms <= rule.GROUP_MS or unit is None:
        return False
    is_recent = not unit.votes or now - unit.latest_vote < lease_ms // LEASE_BATCHES
    return len(unit.commits) == 1 and is_recent
