"""The units of one job as one node sees them: states, answers in progress and eligible peers.

Every participant derives this from the frames it has; the publisher's copy is authoritative.
``unit_states`` explains the states.

``intake`` applies frames, ``ballots`` selects the votes that count, ``decision`` evaluates them,
and ``budget`` limits further executions.
"""

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import islice

import msgspec

from p2pfleet.core.effects import UnitRow
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, Millis, PeerId
from p2pfleet.core.model.job import OWN_MACHINE_CHECKS, FixedQuorum
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules import shards, sortition
from p2pfleet.core.rules.claims import gives_way, run_of
from p2pfleet.core.rules.reputation import Gate
from p2pfleet.core.state.voting.grants import Grants
from p2pfleet.core.state.voting.leases import HOLD_LEASES, Leases
from p2pfleet.core.state.voting.unit_states import (
    DECIDED,
    FINAL,
    TRANSITIONS,
    UnitEvent,
    UnitState,
)
from p2pfleet.core.state.voting.units import PRUNED, EntryPosition, Unit
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Certificate, Commit, Failure, Manifest, Reveal
from p2pfleet.core.wire.verified import VerifiedSnapshot

ENDORSE_MS = 3_000
DEBT_WINDOWS = 4
OVERDUE_HOLDS = 2
UNHELD_HOLDS = 6

Counts = Callable[[PeerId], bool]
Corner = Callable[[PeerId, Sequence[PeerId]], bool]


class Known(msgspec.Struct, frozen=True, array_like=True):
    """A Commit entry, with its author and position."""

    author: PeerId
    place: EntryPosition
    entry: Commit


class Heard(msgspec.Struct, frozen=True, array_like=True):
    """The author and position of a received frame."""

    author: PeerId
    place: EntryPosition


class Parked(msgspec.Struct):
    """An answer that waits for its author's claim, with its reveal if that has arrived."""

    entry: Commit | Failure
    reveal: tuple[EntryPosition, FrameHash, int, Reveal] | None = None


class PeerFault(msgspec.Struct, frozen=True, array_like=True):
    """An earlier frame that, with the one just received, may prove a fault of its author."""

    author: PeerId
    place: EntryPosition


class Outcome(msgspec.Struct):
    """The result of a change: ledger rows, touched units and suspected faults."""

    rows: list[UnitRow] = []
    touched: list[int] = []
    faults: list[PeerFault] = []


class Settlement(msgspec.Struct):
    """The units of one job by number. An untouched unit has no entry.

    - ``since``: the first sight of the job (monotonic; backdated after a restart).
    - ``lottery_ms``: how long after that every peer is eligible for every unit.
    - ``judge``: true at the publisher. ``active_at``: when a counted volunteer last worked.
    - ``decided``, ``finals``: by shard, how many units are in ``DECIDED`` and in ``FINAL``.
    - ``heard``: all received frames. ``latest``: the newest position by author and shard.
    - ``pending``: by author, reveals whose Commit has not arrived.
    - ``owed``: by author, when each unrevealed (unit, attempt) becomes a debt; oldest first.
    - ``grants``: the units that each author may answer. ``parked``: answers awaiting a claim.
    - ``begun``: undecided units with a claim or an answer.
    - ``stuck``: units left to the publisher, with the reason why volunteers cannot decide them.
    - ``answered``, ``failed_by``: by peer, the units that it voted on or reported as failed.
    - ``touched``: units changed since the node's last round.
    - ``dirty``: units that may have gained a surplus claimant (``all_dirty``: any unit).
    - ``weights``: the snapshot's checks that count. ``typical``: their median, for the next voter.
    - ``snapshot``: the hash of its first page. ``pages``: that of each peer on a further one.
    - ``trusting``: whether a snapshot weighs votes and holds newcomers back. Never under a quorum.
    - ``at_first``: the replicas that an unanswered unit needs; ``of_newcomers``: with no snapshot.
    - ``tried``, ``spent``: with a budget, each author's executions and their count by shard.
    - ``whole``: the publisher's settled units that are not pruned yet, oldest first.
    - ``excluded``: the peers that do not count; ``False`` for one that is only banned.
    - ``drafts``: by unit and author. ``drafting``: whether the unit table needs them.
    - ``gateways``: by visitor, the node that signs for it and has its outputs.
    - ``blocks``: by visitor, that node's key and its label for the visitor's address block.
    - ``gate``: what the publisher requires of voters beyond the stop rule.
    """

    job: JobId
    manifest: Manifest
    leases: Leases
    since: Millis = Millis(0)
    judge: bool = False
    lottery_ms: int = 0
    units: dict[int, Unit] = {}
    tally: dict[str, int] = {}
    decided: dict[int, int] = {}
    finals: dict[int, int] = {}
    latest: dict[tuple[PeerId, int], EntryPosition] = {}
    commits: dict[tuple[FrameHash, int], Known] = {}
    heard: dict[FrameHash, Heard] = {}
    pending: dict[
        PeerId, dict[tuple[FrameHash, int], tuple[EntryPosition, FrameHash, int, Reveal]]
    ] = {}
    owed: dict[PeerId, dict[tuple[int, int], Millis]] = {}
    later: dict[int, Millis] = {}
    later_at: Millis | None = None
    weights: dict[PeerId, int] = {}
    snapshot: Digest | None = None
    snapshot_number: int = -1
    pages: dict[PeerId, Digest] = {}
    votes: int = 0
    stuck: dict[int, str] = {}
    begun: dict[int, bool] = {}
    answered: dict[PeerId, dict[int, bool]] = {}
    touched: dict[int, bool] = {}
    dirty: dict[int, bool] = {}
    all_dirty: bool = True
    typical: int = 0
    trusting: bool = False
    at_first: int = 0
    of_newcomers: int = 0
    tried: dict[PeerId, dict[int, bool]] = {}
    spent: dict[int, int] = {}
    grants: dict[PeerId, Grants] = {}
    parked: dict[PeerId, dict[tuple[FrameHash, int], Parked]] = {}
    failed_by: dict[PeerId, dict[int, bool]] = {}
    excluded: dict[PeerId, bool] = {}
    active_at: Millis = Millis(0)
    whole: dict[int, bool] = {}
    pruned_votes: int = 0
    drafting: bool = False
    drafts: dict[int, dict[PeerId, bytes]] = {}
    gateways: dict[PeerId, PeerId] = {}
    blocks: dict[PeerId, bytes] = {}
    gate: Gate = Gate()

    @classmethod
    def create(cls, job: JobId, manifest: Manifest, since: Millis, judge: bool) -> Settlement:
        """Return the state of a job that nobody has worked on yet."""
        hold_ms = max(HOLD_LEASES * manifest.lease_ms, 2 * manifest.limits.cpu_ms)
        made = cls(job, manifest, Leases(manifest.lease_ms, hold_ms), since, judge)
        made.active_at = since
        stop = manifest.stop
        of_newcomers = rule.missing(stop, (), (), 0, False)
        made.of_newcomers = stop.quorum if isinstance(stop, FixedQuorum) else of_newcomers
        made.at_first = of_newcomers
        steps = sortition.doublings(-(-manifest.trust.crowd // manifest.shards), made.of_newcomers)
        made.lottery_ms = 2 * steps * manifest.trust.step_ms
        return made

    # ---- queries ----------------------------------------------------------------------------

    @property
    def debt_ms(self) -> int:
        """The time after which an unrevealed commitment becomes a debt."""
        return self.manifest.trust.window_ms * DEBT_WINDOWS

    @property
    def caught(self) -> bool:
        """Whether a peer is excluded for its answers in this job, and not just banned."""
        return any(self.excluded.values())

    @property
    def vets_voters(self) -> bool:
        """Whether this is an own task with audits in which some single votes can suffice."""
        return self.gate.trusted is not None and bool(self.manifest.trust.audit_ppm)

    def unit(self, number: int) -> Unit:
        """Return a unit, creating its entry if needed. A pruned unit yields a scratch copy."""
        unit = self.units.get(number)
        if unit is None:
            unit = self.units[number] = Unit()
        return Unit("settled") if unit is PRUNED else unit

    def count(self, state: str) -> int:
        """Count the units in ``state``."""
        if state == "open":
            return self.manifest.units - sum(self.tally.values())
        return self.tally.get(state, 0)

    def open_units(self, most: int) -> list[int]:
        """Return the first units that are open, ``most`` at most."""
        units, numbers = self.units, range(self.manifest.units)
        found = (n for n in numbers if n not in units or units[n].state == "open")
        return list(islice(found, min(most, self.count("open"))))

    def shard(self, number: int) -> int:
        terms = self.manifest
        return shards.shard_of(terms.salt, terms.units, terms.shards, number)

    def run(self, number: int) -> int:
        """Return the first unit of a unit's run, by which peers are ranked."""
        return run_of(self.manifest.units, self.manifest.shards, number)

    def undecided(self, shard: int) -> int:
        """Count a shard's units that are open or contested."""
        terms = self.manifest
        size = shards.size_of(terms.units, terms.shards, shard)
        return size - self.decided.get(shard, 0)

    def all_final(self, shard: int) -> bool:
        """Whether all units of a shard are settled or failed."""
        terms = self.manifest
        return self.finals.get(shard, 0) == shards.size_of(terms.units, terms.shards, shard)

    def nodes_of(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return these voters with each visitor replaced by its gateway, without repetitions."""
        return list(dict.fromkeys([self.gateways.get(peer, peer) for peer in peers]))

    def rests_on_one_block(self, number: int) -> bool:
        """Whether a unit's votes would not certify it if each address block had only one."""
        unit, once = self.units[number], dict[bytes, int]()
        if not self.blocks or unit.audit is not None:
            return False
        for peer, checks in zip(unit.voters_for, unit.votes_for, strict=True):
            person = self.blocks.get(peer, peer)
            once[person] = max(checks, once.get(person, 0))
        return len(once) < len(unit.voters_for) and not rule.holds(
            self.manifest.stop, list(once.values()), unit.votes_against, self.trusting
        )

    def checks(self, peer: PeerId) -> int:
        """Return a peer's checks in the trust snapshot; 0 for a newcomer."""
        return self.weights.get(peer, 0)

    def page_for(self, number: int) -> Digest | None:
        """Return the page that weighs a unit: its best voter's, as a certificate names only one."""
        voters = sorted(self.units[number].votes.keys() - self.excluded) if self.pages else ()
        if not voters:
            return self.snapshot
        return self.pages.get(max(voters, key=self.checks), self.snapshot)

    def suffices(self, peer: PeerId) -> bool:
        """Whether a peer's record lets its vote certify a unit alone."""
        checks = self.checks(peer)
        return bool(checks) and rule.holds(self.manifest.stop, (checks,), (), True)

    @property
    def soft(self) -> bool:
        """Whether answers are compared within a tolerance, which allows endorsements."""
        return isinstance(self.manifest.comparison, Tolerance)

    def in_debt(self, peer: PeerId, now: Millis) -> bool:
        """Whether a peer has left a commitment unrevealed for ``debt_ms``."""
        owed = self.owed.get(peer)
        return owed is not None and next(iter(owed.values()), now + 1) <= now

    def room(self, peer: PeerId, now: Millis) -> int:
        """Return how many more units a peer's allowance lets it claim."""
        return self.leases.room(peer, now, self.in_debt(peer, now))

    def in_lottery(self, now: Millis) -> bool:
        """Whether some peers are not yet eligible for some units."""
        return now < self.since + self.lottery_ms

    def eligible(self, number: int, peer: PeerId, now: Millis) -> bool:
        """Whether a volunteer or a visitor may claim a unit now."""
        return not self.in_lottery(now) or self.eligible_at(number, peer, now) <= now

    def eligible_at(self, number: int, peer: PeerId, now: Millis) -> Millis:
        """Return when a peer may claim a unit. Newcomers and peers in debt come last."""
        trust = self.manifest.trust
        known = (not self.trusting or peer in self.weights) and not self.in_debt(peer, now)
        return Millis(
            self.since
            + sortition.eligible_after_ms(
                self.manifest.salt,
                number,
                peer,
                crowd=-(-trust.crowd // self.manifest.shards),
                wanted=self.of_newcomers,
                step_ms=trust.step_ms,
                known=known,
            )
        )

    def flying(
        self, number: int, now: Millis, counts: Counts, late: Collection[PeerId] = ()
    ) -> list[PeerId]:
        """Return the peers with a running claim or a recent unrevealed commitment, sorted.

        The claims of ``late`` peers are left out.
        """
        found: list[PeerId] = []
        claims = self.leases.units.get(number)
        if claims:
            found = [peer for peer, lease in claims.items() if lease.until > now and counts(peer)]
        if late:
            found = [peer for peer in found if peer not in late]
        unit = self.units.get(number)
        if found and self.leases.gone:
            here = self.leases.claimants(number, now)
            found = [peer for peer in found if peer in here]
        if unit is not None and unit.unrevealed:
            oldest = now - self.debt_ms
            for peer, owed in unit.unrevealed.items():
                lately = owed.attempt >= unit.attempt - 1 and owed.seen > oldest
                due = owed.counts_from <= now  # an ineligible peer blocks nobody
                if lately and due and peer not in found and counts(peer):
                    found += [] if self.in_debt(peer, now) else [peer]
        if found:
            holds = self._wasted_ms(number, now) // self.leases.hold_ms
            if holds >= OVERDUE_HOLDS:  # otherwise fresh keys could hold it for ever
                found = [peer for peer in found if peer in self.answered and holds < UNHELD_HOLDS]
        found.sort()
        return found

    def _wasted_ms(self, number: int, now: Millis) -> int:
        """Return the time that the unit lost to claims and commitments without a vote."""
        total = self.leases.wasted_ms(number, now)
        unit = self.units.get(number)
        if unit is not None and unit.unrevealed:
            oldest = now - self.debt_ms
            stale = sum([owed.seen <= oldest for owed in unit.unrevealed.values()])
            total += stale * self.leases.hold_ms
        return total

    def missing(self, number: int, flying: Sequence[PeerId], now: Millis) -> int:
        """Return how many replicas the unit needs beyond those in progress (``flying``)."""
        unit = self.units.get(number)
        if self._awaits_draft(unit):
            return 0 if flying else 1
        if unit is None and not flying:
            return self.at_first
        checks = [self.weights.get(peer, 0) for peer in flying]
        if unit is None:
            return rule.missing(self.manifest.stop, checks, (), self.typical, self.trusting)
        asked = max(0, unit.asked - unit.replicas - len(flying))
        room = self.manifest.stop.replicas_max - unit.used - len(flying)
        if unit.state == "certified":
            return asked
        if unit.final or number in self.stuck:
            return 0
        if room <= 0:
            return asked
        votes, against = unit.votes_for, unit.votes_against
        if unit.votes_apart and now - unit.latest_vote < self.debt_ms:
            votes += unit.votes_apart  # their authors commit again, without another execution
        if against and self.soft and now - unit.latest_vote < ENDORSE_MS:
            votes, against = (*votes, *(k for group in against for k in group)), ()
        wanted = rule.missing(
            self.manifest.stop, (*votes, *checks), against, self.typical, self.trusting
        )
        if self.judge and len(votes) == len(unit.voters_for):
            wanted = wanted or int(not self.gate.admits((*unit.voters_for, *flying), self.gateways))
        return max(asked, min(room, wanted))

    def _awaits_draft(self, unit: Unit | None) -> bool:
        """Whether one volunteer generates the unit alone, so that the others need only check."""
        if not self.drafting or self.judge:
            return False
        return unit is None or not (unit.commits or unit.failures or unit.state != "open")

    def crowded_out(
        self,
        number: int,
        peer: PeerId,
        now: Millis,
        counts: Counts,
        earlier: Container[PeerId] | None = None,
        later: Container[PeerId] = (),
        late: Collection[PeerId] = (),
    ) -> bool:
        """Whether a claimant should release a unit because other replicas suffice.

        Ranks decide only between concurrent claims, not against those known to be ``earlier`` or
        ``later``. Only a thief that has not started passes ``earlier``. It gives way to any one
        lower rank, because the higher ranks may have started. The claims of ``late`` peers
        displace nobody.
        """
        unit = self.units.get(number)
        alike = not (self.trusting or self.weights)
        if alike and (unit is None or (unit.state == "open" and not unit.failures)):
            ever = {peer, *self.leases.units.get(number, ()), *(unit.commits if unit else ())}
            if len(ever) <= (1 if self._awaits_draft(unit) else self.at_first):  # the usual case
                return False
        others = [each for each in self.flying(number, now, counts, late) if each != peer]
        if self.missing(number, others, now) > 0:
            return False
        unit = self.unit(number)
        claims = [each for each in others if unit.waiting(each) is None]
        wanted = self.missing(number, (), now) - (len(others) - len(claims))
        crossed = [each for each in claims if each not in (earlier or ()) and each not in later]
        if earlier is not None:
            wanted = min(1, wanted - len(claims) + len(crossed))
        return gives_way(self.manifest.salt, self.run(number), peer, crossed, max(0, wanted))

    def enough(self, number: int, attempt: int, counts: Counts) -> bool:
        """Whether the commitments of an attempt would certify the unit if all agreed."""
        unit = self.unit(number)
        if unit.state not in ("open", "contested"):
            return True
        joining = [
            self.checks(peer)
            for peer in sorted(unit.commits)
            if peer not in unit.voters_for
            and counts(peer)
            and any(each.attempt == attempt for each in unit.commits[peer])
        ]
        return rule.holds(
            self.manifest.stop, (*unit.votes_for, *joining), unit.votes_against, self.trusting
        )

    def running(self, now: Millis) -> int:
        """Count the running claims on all units."""
        return self.leases.running(now)

    def ask(self, numbers: Sequence[int]) -> Outcome:
        """Apply the publisher's Wanted: one more replica of each unit. Failed units reopen."""
        outcome = Outcome()
        for number in numbers:
            if number < self.manifest.units:
                unit = self.unit(number)
                unit.asked = unit.replicas + 1
                self.touched[number] = True
                if unit.state == "failed":
                    self.apply(number, "is wanted", outcome)
        return outcome

    def forget_wanted(self) -> set[int]:
        """Undo :meth:`ask` for the units that have had no replica since, and return those."""
        numbers = {number for number, unit in self.units.items() if unit.asked > unit.replicas}
        for number in sorted(numbers):
            self.units[number].asked = self.units[number].replicas
            self.touched[number] = True
        return numbers

    def look_again(self, number: int, at: Millis) -> None:
        """Schedule a new decision on the unit at ``at`` or earlier."""
        earlier = self.later.get(number)
        if earlier is None or at < earlier:
            self.later[number] = at
            self.later_at = at if self.later_at is None else min(at, self.later_at)

    # ---- states ------------------------------------------------------------------------------

    def apply(
        self,
        number: int,
        event: UnitEvent,
        outcome: Outcome,
        certificate: Certificate | None = None,
        reason: str = "",
    ) -> None:
        """Take a transition, and emit a ledger row if the state or the certificate changes."""
        unit = self.units[number]
        state = TRANSITIONS[unit.state][event]
        if state == unit.state and certificate == unit.certificate:
            return
        self.move(number, state)
        unit.certificate = certificate
        unit.reason = reason
        if state == "failed":
            self.leases.clear(number)
        outcome.rows.append(self.row(number))

    def move(self, number: int, state: UnitState) -> None:
        """Set a unit's state and update the indexes, without a ledger row."""
        unit = self.units[number]
        if state in ("open", "contested"):
            self.begun[number] = True
        else:
            self.begun.pop(number, None)
        if (unit.state in DECIDED) != (state in DECIDED):
            shard = self.shard(number)
            self.decided[shard] = self.decided.get(shard, 0) + (1 if state in DECIDED else -1)
        if (unit.state in FINAL) != (state in FINAL):
            self.drafts.pop(number, None)
            shard = self.shard(number)
            self.finals[shard] = self.finals.get(shard, 0) + (1 if state in FINAL else -1)
        if unit.state != "open":
            self.tally[unit.state] -= 1
        if state != "open":
            self.tally[state] = self.tally.get(state, 0) + 1
        if self.judge and state == "settled":
            self.whole[number] = True
        unit.state = state

    def fail(self, number: int, reason: str, outcome: Outcome) -> None:
        """Fail a unit, unless it is final."""
        if not self.unit(number).final:
            self.stuck.pop(number, None)
            self.apply(number, "gives up", outcome, reason=reason)

    def weigh(self, snapshot: VerifiedSnapshot) -> None:
        """Weigh votes by this trust snapshot from now on, or by this further page too."""
        stop = self.manifest.stop
        self.trusting = not isinstance(stop, FixedQuorum)
        listed = {
            each.peer: each.checks
            for each in snapshot.snapshot.records
            if self.trusting or each.checks == OWN_MACHINE_CHECKS
        }
        if snapshot.snapshot.number == self.snapshot_number:
            self.pages.update(dict.fromkeys(listed, snapshot.hash))
            self.weights.update(listed)
        else:
            self.snapshot, self.snapshot_number = snapshot.hash, snapshot.snapshot.number
            self.weights, self.pages = listed, {}
        checks = sorted(self.weights.values())
        self.typical = checks[len(checks) // 2] if checks else 0
        self.at_first = rule.missing(stop, (), (), self.typical, self.trusting)
        self.all_dirty = True

    # ---- the ledger --------------------------------------------------------------------------

    def row(self, number: int) -> UnitRow:
        unit = self.units[number]
        detail = unit.reason.encode() if unit.certificate is None else encode(unit.certificate)
        return UnitRow(number, unit.state, detail)

    def settle(self, number: int) -> UnitRow:
        """Make a certified unit final, and return its ledger row."""
        unit = self.units[number]
        self.move(number, TRANSITIONS[unit.state]["is accepted"])
        # Only false commitments still matter, and there may be a million units.
        unit.opened = {key: held for key, held in unit.opened.items() if not held}
        self.leases.clear(number)
        return self.row(number)

    def restore(self, number: int, state: str, certificate: Certificate | None, why: str) -> None:
        """Restore a ledger row, before the frames are replayed."""
        unit = self.unit(number)
        assert state in TRANSITIONS
        self.move(number, state)
        self.touched[number] = self.dirty[number] = True
        unit.certificate = certificate
        unit.reason = why
