"""The units of one job as one node sees them: states, answers in progress and eligible peers.

Every participant derives this from the frames it has; the publisher's copy is authoritative. A unit
goes from open to certified to settled. A certified unit becomes contested or open again if its
certificate stops holding. A unit fails when the publisher's own execution fails or, at a volunteer,
when its replicas are used up. Settled and failed are final.

``intake`` applies frames, ``ballots`` selects the votes that count, ``decision`` evaluates them,
and ``budget`` limits further executions.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from itertools import islice

import msgspec

from p2pfleet.core.effects import UnitRow
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, Millis, PeerId
from p2pfleet.core.model.job import FixedQuorum
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules import shards, sortition
from p2pfleet.core.rules.claims import gives_way, run_of
from p2pfleet.core.state.voting.grants import Grants
from p2pfleet.core.state.voting.leases import HOLD_LEASES, Leases
from p2pfleet.core.state.voting.units import PRUNED, EntryPosition, Unit
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Certificate, Commit, Failure, Manifest, Reveal
from p2pfleet.core.wire.verified import VerifiedSnapshot

ENDORSE_MS = 3_000
DEBT_WINDOWS = 4
OVERDUE_HOLDS = 2
UNHELD_HOLDS = 6
FINAL = ("settled", "failed")
DECIDED = ("certified", "settled", "failed")

Counts = Callable[[PeerId], bool]
Corner = Callable[[PeerId, Sequence[PeerId]], bool]


class Known(msgspec.Struct, frozen=True, array_like=True):
    """An entry of commitments: its author, where it stands, and what it says."""

    author: PeerId
    place: EntryPosition
    entry: Commit


class Heard(msgspec.Struct, frozen=True, array_like=True):
    """A frame that is here: its author, and where it stands."""

    author: PeerId
    place: EntryPosition


class Parked(msgspec.Struct):
    """An entry that answers units without a claim, and the reveal that belongs to it."""

    place: EntryPosition
    entry: Commit | Failure
    reveal: tuple[EntryPosition, FrameHash, int, Reveal] | None = None


class PeerFault(msgspec.Struct, frozen=True, array_like=True):
    """The frame just taken in and this earlier one of the same author may prove a fault."""

    author: PeerId
    place: EntryPosition


class Outcome(msgspec.Struct):
    """What a frame changed: ledger rows, units touched, and what may prove a fault."""

    rows: list[UnitRow] = []
    touched: list[int] = []
    faults: list[PeerFault] = []


class Settlement(msgspec.Struct):
    """The units of one job, by number; a unit nobody touched yet has no entry.

    ``since`` is the first sight of the job on the monotonic clock (of the past, after a restart).
    ``judge`` is true at the publisher, whose word is final. ``begun`` are undecided units that
    somebody claimed or answered, ``answered`` all by who voted on them, ``touched`` those
    that changed since the node last looked; ``dirty`` those on which somebody may have become
    too many since the volunteer last looked (``all_dirty``: any of them). ``stuck`` says of units
    that are left to the publisher why volunteers cannot decide them. ``typical`` are the checks of
    a middling peer in the snapshot: of who may answer next. ``heard`` are all frames that are here,
    ``pending`` by author the reveals of commitments in frames that are not.
    ``owed`` are by author the commitments, by unit and attempt, that are not revealed yet, the
    oldest first, and when each of them becomes a debt. ``at_first`` is how many replicas a unit
    wants that nobody has answered yet, ``of_newcomers`` the same without a snapshot. ``trusting``
    says whether there is a trust snapshot that weighs votes, so that newcomers count less: by a
    fixed quorum all count alike, whatever the manifest names; volunteers of such a job do not even
    have the snapshot, and have to come to what its publisher does. ``decided`` counts by shard the
    units that are certified, settled or failed, ``finals`` those that are settled or failed;
    ``latest`` is by author and shard. Of a job with a budget ``tried`` are the units that each
    author says to have executed, and ``spent`` how many that makes, by shard.

    ``grants`` are the units that each author may answer, ``parked`` its entries that wait for a
    claim, ``failed_by`` the units whose failure it reported. ``excluded`` peers count for nothing
    in this job. ``active_at`` is when a volunteer that counts was last seen at work.
    ``whole`` are the publisher's settled units that have not been pruned, the oldest first.
    ``drafting`` is true once the table is known to need drafts; ``drafts`` are by unit and author.
    """

    job: JobId
    manifest: Manifest
    leases: Leases
    since: Millis = Millis(0)
    judge: bool = False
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

    @classmethod
    def create(cls, job: JobId, manifest: Manifest, since: Millis, judge: bool) -> Settlement:
        """Of a job that nobody has worked on yet."""
        hold_ms = max(HOLD_LEASES * manifest.lease_ms, 2 * manifest.limits.cpu_ms)
        made = cls(job, manifest, Leases(manifest.lease_ms, hold_ms), since, judge)
        made.active_at = since
        stop = manifest.stop
        of_newcomers = rule.missing(stop, (), (), 0, False)
        made.of_newcomers = stop.quorum if isinstance(stop, FixedQuorum) else of_newcomers
        made.at_first = of_newcomers
        return made

    # ---- questions ---------------------------------------------------------------------------

    @property
    def debt_ms(self) -> int:
        """How long others wait for a commitment to be revealed; it is a debt from then on."""
        return self.manifest.trust.window_ms * DEBT_WINDOWS

    def unit(self, number: int) -> Unit:
        """The unit of this number, from now on with an entry; of a pruned one, a scratch copy."""
        unit = self.units.get(number)
        if unit is None:
            unit = self.units[number] = Unit()
        return Unit("settled") if unit is PRUNED else unit

    def count(self, state: str) -> int:
        """How many units are in ``state`` now."""
        if state == "open":
            return self.manifest.units - sum(self.tally.values())
        return self.tally.get(state, 0)

    def open_units(self, most: int) -> list[int]:
        """Return the first units that are open, ``most`` at most."""
        units, numbers = self.units, range(self.manifest.units)
        found = (n for n in numbers if n not in units or units[n].state == "open")
        return list(islice(found, min(most, self.count("open"))))

    def shard(self, number: int) -> int:
        """Which shard a unit belongs to."""
        terms = self.manifest
        return shards.shard_of(terms.salt, terms.units, terms.shards, number)

    def run(self, number: int) -> int:
        """The first unit of a unit's run, by which peers are ranked for it."""
        return run_of(self.manifest.units, self.manifest.shards, number)

    def undecided(self, shard: int) -> int:
        """How many units of a shard wait for a certificate."""
        terms = self.manifest
        size = shards.size_of(terms.units, terms.shards, shard)
        return size - self.decided.get(shard, 0)

    def all_final(self, shard: int) -> bool:
        """Whether nothing of a shard changes any more."""
        terms = self.manifest
        return self.finals.get(shard, 0) == shards.size_of(terms.units, terms.shards, shard)

    def checks(self, peer: PeerId) -> int:
        """What the trust snapshot says of a peer; 0: a newcomer."""
        return self.weights.get(peer, 0)

    @property
    def soft(self) -> bool:
        """Whether answers are compared within a tolerance, so that one may endorse another."""
        return isinstance(self.manifest.comparison, Tolerance)

    def in_debt(self, peer: PeerId, now: Millis) -> bool:
        """Whether a peer has left a commitment unrevealed for so long that nobody waits for it."""
        owed = self.owed.get(peer)
        return owed is not None and next(iter(owed.values()), now + 1) <= now

    @property
    def everybody_at(self) -> Millis:
        """From when on everybody may take every unit, so that no ticket has to be drawn."""
        trust = self.manifest.trust
        steps = sortition.doublings(-(-trust.crowd // self.manifest.shards), self.of_newcomers)
        return Millis(self.since + 2 * steps * trust.step_ms)

    def eligible_at(self, number: int, peer: PeerId, now: Millis) -> Millis:
        """From when on a peer may take a unit, by this node's clock.

        Newcomers come last, and so does who is in debt, until it reveals.
        """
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

    def flying(self, number: int, now: Millis, counts: Counts) -> list[PeerId]:
        """Peers whose answer to the unit may come soon: a claim runs, or a commitment that counts
        is not revealed yet; sorted."""
        found: list[PeerId] = []
        claims = self.leases.units.get(number)
        if claims:
            found = [peer for peer, lease in claims.items() if lease.until > now and counts(peer)]
        unit = self.units.get(number)
        if found and self.leases.gone:
            here = self.leases.claimants(number, now)
            found = [peer for peer in found if peer in here]
        if unit is not None and unit.unrevealed:
            oldest = now - self.debt_ms
            for peer, owed in unit.unrevealed.items():
                lately = owed.attempt >= unit.attempt - 1 and owed.seen > oldest
                due = owed.counts_from <= now  # who is not eligible yet keeps nobody out
                if lately and due and peer not in found and counts(peer):
                    found += [] if self.in_debt(peer, now) else [peer]
        if found:
            holds = self._wasted_ms(number, now) // self.leases.hold_ms
            if holds >= OVERDUE_HOLDS:  # else fresh keys could take turns at holding it for ever
                found = [peer for peer in found if peer in self.answered and holds < UNHELD_HOLDS]
        found.sort()
        return found

    def _wasted_ms(self, number: int, now: Millis) -> int:
        """How long the unit has waited for claims and commitments that led to no vote."""
        total = self.leases.wasted_ms(number, now)
        unit = self.units.get(number)
        if unit is not None and unit.unrevealed:
            oldest = now - self.debt_ms
            stale = sum([owed.seen <= oldest for owed in unit.unrevealed.values()])
            total += stale * self.leases.hold_ms
        return total

    def missing(self, number: int, flying: Sequence[PeerId], now: Millis) -> int:
        """How many more replicas the unit wants beside those of ``flying``."""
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
    ) -> bool:
        """Whether a peer that holds a claim on a unit should give it up: others will do.

        Ranks decide between claims that crossed, not against those known to be ``earlier`` or
        ``later``. Only a thief that has not started passes ``earlier``. It gives way to any one
        lower rank, because the higher ranks may have started.
        """
        unit = self.units.get(number)
        if not self.trusting and (unit is None or (unit.state == "open" and not unit.failures)):
            ever = {peer, *self.leases.units.get(number, ()), *(unit.commits if unit else ())}
            if len(ever) <= (1 if self._awaits_draft(unit) else self.at_first):  # as nearly always
                return False
        others = [each for each in self.flying(number, now, counts) if each != peer]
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
        """Replicas under a running claim, over all units."""
        return self.leases.running(now)

    def ask(self, numbers: Sequence[int]) -> Outcome:
        """The publisher wants one more replica of each of these.

        What had failed here is open again: the publisher does not count one of the failures.
        """
        outcome = Outcome()
        for number in numbers:
            if number < self.manifest.units:
                unit = self.unit(number)
                unit.asked = unit.replicas + 1
                self.touched[number] = True
                if unit.state == "failed":
                    self.enter(number, "open", None, "", outcome)
        return outcome

    def look_again(self, number: int, at: Millis) -> None:
        """Decide the unit again at ``at``, or before."""
        earlier = self.later.get(number)
        if earlier is None or at < earlier:
            self.later[number] = at
            self.later_at = at if self.later_at is None else min(at, self.later_at)

    # ---- states ------------------------------------------------------------------------------

    def enter(
        self,
        number: int,
        state: str,
        certificate: Certificate | None,
        reason: str,
        outcome: Outcome,
    ) -> None:
        """The unit is in this state from now on; a ledger row says so if that is news."""
        unit = self.units[number]
        if state == unit.state and certificate == unit.certificate:
            return
        self.move(number, state)
        unit.certificate = certificate
        unit.reason = reason
        if state == "failed":
            self.leases.clear(number)
        outcome.rows.append(self.row(number))

    def move(self, number: int, state: str) -> None:
        """Count the unit among those of another state; nothing else follows."""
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
        """The publisher gives a unit up, unless it is final."""
        if not self.unit(number).final:
            self.stuck.pop(number, None)
            self.enter(number, "failed", None, reason, outcome)

    def weigh(self, snapshot: VerifiedSnapshot) -> None:
        """Let a trust snapshot weigh votes from now on."""
        self.snapshot = snapshot.hash
        self.snapshot_number = snapshot.snapshot.number
        self.weights = {each.peer: each.checks for each in snapshot.snapshot.records}
        checks = sorted(self.weights.values())
        self.typical = checks[len(checks) // 2] if checks else 0
        stop = self.manifest.stop
        self.trusting = not isinstance(stop, FixedQuorum)
        self.at_first = rule.missing(stop, (), (), self.typical, self.trusting)
        self.all_dirty = True

    # ---- the ledger --------------------------------------------------------------------------

    def row(self, number: int) -> UnitRow:
        """The ledger line of a unit."""
        unit = self.units[number]
        detail = unit.reason.encode() if unit.certificate is None else encode(unit.certificate)
        return UnitRow(number, unit.state, detail)

    def settle(self, number: int) -> UnitRow:
        """The unit is final."""
        unit = self.units[number]
        assert unit.state == "certified"
        self.move(number, "settled")
        # Only false commitments still matter, and there may be a million units.
        unit.opened = {key: held for key, held in unit.opened.items() if not held}
        self.leases.clear(number)
        return self.row(number)

    def restore(self, number: int, state: str, certificate: Certificate | None, why: str) -> None:
        """Put a ledger line back, before the frames are taken in again."""
        unit = self.unit(number)
        self.move(number, state)
        self.touched[number] = self.dirty[number] = True
        unit.certificate = certificate
        unit.reason = why
