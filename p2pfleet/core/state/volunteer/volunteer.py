"""The volunteer's side of one job: claim units and have them executed.

``selection`` chooses the units and ``leases`` holds the claims. Units that are assigned to this
volunteer go to the runtime at once, stolen ones after a sync (``assignments``). The runtime fetches
inputs while other units run, and returns one event per unit. ``answers`` handles the outputs.
"""

from collections.abc import Iterable, Sequence
from functools import partial

import msgspec

from p2pfleet.core.effects import Effect, Execute, OpenJob
from p2pfleet.core.model.ids import Digest, FrameHash, Millis, PeerId
from p2pfleet.core.rules import claims as rule
from p2pfleet.core.rules.rates.backoff import AWAY_MAX_MS, backoff
from p2pfleet.core.state.volunteer.answers import Answers
from p2pfleet.core.state.volunteer.assignments import Assignments
from p2pfleet.core.state.volunteer.backups import late_peers
from p2pfleet.core.state.volunteer.leases import Held, OwnLeases, Steal
from p2pfleet.core.state.volunteer.numeric_classes import NumericClasses
from p2pfleet.core.state.volunteer.selection import ClaimContext, UnitSelector
from p2pfleet.core.state.volunteer.starvation import Starvation
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.leases import GIVE_UP_TRIES
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import Commit, Entry, Failure, Reveal

OPEN_RETRY_MS = 2_000
OPEN_RETRY_MAX_MS = 60_000
RESCAN_MS = 500
RESCAN_DONE_MS = 4_000
"""In a finished shard, where new work is announced by the publisher."""
RESCAN_QUIET_MS = 30_000
LISTEN_MS = 500
GIVE_BACK_MS = 500
RELEASED_FAULTS = ("wall", "killed", "crash")


class Volunteer(msgspec.Struct):
    """Opens a job, decides when and how much to claim, and passes results on to ``answers``.

    Attributes:
        open_at: When to try again to open the job.
        local_faults: By unit, the executions that timed out or crashed on this machine.
        rescan_at: Nothing is claimed before this time.
        idle: Whether the last scan found nothing to claim.
        listens_until: Nothing is claimed until then, so that others' claims and drafts can arrive.
        mean_ms: The moving average of an execution's time.
        caught_up: Whether the others have been asked what they claimed before this node joined.
        starts_early: Whether assigned units may start before the allowance lets it claim them.
        extra_threads: The threads of its slots, besides one for each.
        gpus: How many of its slots are native GPUs; ``lost_gpu`` if they have just become fewer.
        batch: The items in a unit of the job; 0 if units are not batches.
        unannounced: The outputs of such units, as (digest, length), until they are claimed.
    """

    me: PeerId
    slots: int
    selector: UnitSelector
    leases: OwnLeases
    assignments: Assignments
    answers: Answers
    classes: NumericClasses = msgspec.field(default_factory=NumericClasses)
    starvation: Starvation = msgspec.field(default_factory=Starvation)
    open: bool = False
    opening: bool = False
    open_at: Millis | None = None
    open_failures: int = 0
    local_faults: dict[int, int] = {}
    rescan_at: Millis | None = None
    idle: bool = False
    listens_until: Millis = Millis(0)
    mean_ms: float | None = None
    caught_up: bool = False
    starts_early: bool = False
    extra_threads: int = 0
    gpus: int = 0
    lost_gpu: bool = False
    batch: int = 0
    unannounced: dict[int, tuple[Digest, int]] = {}

    @classmethod
    def create(cls, me: PeerId, slots: int) -> Volunteer:
        """Return a volunteer that has not opened the job yet."""
        return cls(me, slots, UnitSelector(me), OwnLeases(me), Assignments(me), Answers(me))

    @property
    def held(self) -> dict[int, Held]:
        """The units that this volunteer has claimed and not finished."""
        return self.leases.held

    # ---- the job itself ----------------------------------------------------------------------

    def opened_job(
        self, settlement: Settlement, now: Millis, sources: tuple[PeerId, ...]
    ) -> list[Effect]:
        """Note that model and table are here, and resume the claims from before a restart."""
        manifest = settlement.manifest
        self.open = True
        self.opening = False
        self.caught_up = manifest.shards > 1  # a shard is served only once its frames are here
        if manifest.shards == 1:
            self.selector.prefer(manifest, range(manifest.units))
        effects: list[Effect] = []
        for number in sorted(settlement.leases.holding.get(self.me, {})):
            until = settlement.leases.until(self.me, number)
            if until is not None and until > now and number not in self.held:
                self.leases.hold([number], now, until)
                settlement.dirty[number] = True
                effects.append(Execute(settlement.job, number, sources))
        return effects

    def owing(self, settlement: Settlement) -> dict[int, bool]:
        """Return the shards in which a unit is still claimed or an answer is not yet revealed."""
        numbers = [*self.held, *self.answers.owing()]
        return {settlement.shard(number): True for number in numbers}

    def start_opening(self, settlement: Settlement, sources: tuple[PeerId, ...]) -> list[Effect]:
        """Request the model and the table, unless that is under way."""
        if self.open or self.opening:
            return []
        if not sources:
            self.open_at = None  # the next hello triggers another attempt
            return []
        self.opening = True
        self.open_at = None
        return [OpenJob(settlement.job, settlement.manifest, sources)]

    def not_opened(self, now: Millis, publisher_away: bool = False) -> None:
        """Schedule another attempt to open the job, with exponential back-off."""
        self.opening = False
        self.open_failures += 1
        most = AWAY_MAX_MS if publisher_away else OPEN_RETRY_MAX_MS
        self.open_at = Millis(now + backoff(OPEN_RETRY_MS, most, self.open_failures - 1))

    def try_again(self) -> None:
        """End the pauses that waited for the job's data."""
        self.starvation, self.rescan_at = Starvation(), None
        if self.open_failures:
            self.open_at = None

    # ---- units -------------------------------------------------------------------------------

    def advance(
        self, settlement: Settlement, context: ClaimContext
    ) -> tuple[list[Entry], list[Effect]]:
        """Release needless claims, commit and reveal; unless paused, also renew and claim."""
        now, leases = context.now, self.leases
        entries: list[Entry] = []
        effects: list[Effect] = []
        if leases.held:
            late = partial(self._late, settlement, now)
            entries, effects = leases.give_up(settlement, now, context.counts, self.mean_ms, late)
            if settlement.dirty or settlement.all_dirty:
                beyond = budget.beyond(settlement, self.me, now)
                given, withdrawn = leases.give_back(settlement, leases.held.keys() & beyond)
                entries, effects = entries + given, effects + withdrawn
        if self.lost_gpu:
            given, withdrawn = self._give_back_surplus(settlement)
            entries, effects = entries + given, effects + withdrawn
        if self.answers.batches:
            patient = not context.paused and self._commits_soon()
            entries.extend(self.answers.reveal(settlement, now, context.counts, patient))
        settlement.dirty.clear()
        settlement.all_dirty = False
        if leases.unclaimed and self.open:
            entries.extend(self._claim_started(settlement, context))
        if self.answers.ready:
            effects.extend(self.answers.commit(settlement))
        if context.paused:
            # Release claims just before they lapse, which would count against this node.
            lapsing = [n for n, held in leases.held.items() if held.until - GIVE_BACK_MS <= now]
            given, withdrawn = leases.give_back(settlement, lapsing)
            return entries + given, effects + withdrawn
        if leases.held:
            entries.extend(leases.renew(settlement, now))
        if self.assignments.barriers:
            effects.extend(self._execute_stolen(settlement, context))
        if self.rescan_at is not None and self.rescan_at <= now:
            self.rescan_at = None
        if context.permission.takes_units and self.open and self.rescan_at is None:
            share = self._share(context)
            claim, executions = self._claim(settlement, context, share) if share else ((), ())
            entries += claim
            effects += executions
        return entries, effects

    def _late(self, settlement: Settlement, now: Millis) -> frozenset[PeerId]:
        """Return the late peers. Each needs a round trip after its claim to get the input."""
        if self.mean_ms is None:
            return frozenset()
        needs_ms = self.mean_ms + self.assignments.round_trip_ms
        return late_peers(settlement, self.me, self.slots, needs_ms, now)

    def set_slots(self, slots: int, gpus: int) -> None:
        """Claim for so many ``slots`` from now on, of which ``gpus`` are native GPUs."""
        self.lost_gpu |= gpus < self.gpus
        self.slots, self.gpus = slots, min(slots, gpus)

    def _give_back_surplus(self, settlement: Settlement) -> tuple[list[Entry], list[Effect]]:
        """Release what was claimed for a GPU that has left. The processor would take hours."""
        self.lost_gpu = False
        kept = rule.group_units(self.slots, len(self.held), 1, self.batch, self.gpus)
        return self.leases.give_back(settlement, list(self.held)[kept:])

    def _execute_stolen(self, settlement: Settlement, context: ClaimContext) -> list[Effect]:
        """Execute the stolen units that are still held when their sync ends."""
        effects: list[Effect] = []
        for number in self.assignments.passed(context.has_frames, context.now):
            if number in self.held:
                claimants = settlement.leases.claimants(number, context.now)
                workers = self.assignments.expected[settlement.shard(number)].connected
                later = tuple(peer for peer in workers if peer not in claimants)
                self.leases.steals[number] = Steal(later=later)
                effects.append(Execute(settlement.job, number, context.sources()))
        return effects

    def _share(self, context: ClaimContext) -> float:
        """Return the share of the cores to claim units for; 0 while claims have to wait."""
        now, assignments = context.now, self.assignments
        if not self.caught_up:
            self.caught_up = True
            assignments.expect(0, context.expected(0))
            assignments.wait_for(0, assignments.expected[0].connected, (), now)
        if assignments.barriers and assignments.catching_up:
            return 0.0
        if now < (until := max(self.listens_until, self.starvation.until)):
            self.rescan_at = until
            return 0.0
        share = context.cpu_share(now)
        if not share:
            self.rescan_at = Millis(now + RESCAN_MS)
        return share

    def _claim(
        self, settlement: Settlement, context: ClaimContext, share: float
    ) -> tuple[list[Entry], list[Effect]]:
        """Fill the held units up to their target."""
        now, held = context.now, self.leases.held
        each_ms = None if self.mean_ms is None else self.mean_ms / share
        if settlement.drafting:
            undecided = self.selector.undecided(settlement) - len(self.unannounced)
            target = rule.group_units(
                self.slots, undecided, context.volunteers(), self.batch, self.gpus
            )
            room = target - len(held)
            if room <= 0:
                return [], []
        elif not (room := self._refill(settlement, context, share)):
            return [], []
        volunteers = context.volunteers()
        room = min(room, self._doable(settlement, now, context.permission.ends_at, each_ms))
        claims = min(room, self._claimable(settlement, now, each_ms))
        for shard in self.selector.served or (0,):
            self.assignments.expect(shard, context.expected(shard))
        aside = self.unannounced.keys() | self.starvation.missing
        taken = (held.keys() | aside if aside else held, self.answers.known)
        ahead = rule.early_units(each_ms, self.slots, self.batch, self.extra_threads) - len(held)
        starts = (
            max(claims, min(room, ahead, self._readable(settlement)))
            if self.starts_early
            else claims
        )
        rivals = self.selector.pick(settlement, context, self.assignments, taken, starts)
        # A unit starts early at most once, so that one which fails is claimed and reported.
        early = [
            number
            for number in list(rivals)[claims:]
            if rivals[number] is None and number not in self.leases.unclaimed
        ]
        late: frozenset[PeerId] = frozenset()
        if not rivals and (idle := min(claims, self.slots - len(held))) > 0:
            late = self._late(settlement, now)
            rivals = self.selector.backups(settlement, context, self.assignments, taken, idle, late)
        picked = list(rivals)[:claims]
        allowed = budget.within(settlement, picked, now, volunteers)
        if len(allowed) < len(picked):  # others may have claimed the rest of the budget too
            picked, self.listens_until = allowed, Millis(now + LISTEN_MS)
        self.idle = not (picked or early)
        self.rescan_at = None
        if self.idle:
            done = settlement.manifest.shards > 1 and not self.selector.undecided(settlement)
            pause = RESCAN_DONE_MS if done else RESCAN_MS
            if context.quiet and not held and not self.selector.undecided(settlement):
                pause = RESCAN_QUIET_MS
            self.starvation.missing.clear()
            self.rescan_at = Millis(now + pause - now % pause)  # so that jobs share their ticks
            return [], []
        sources = context.sources()
        reads = self.leases.start_early(settlement, early, now)
        entries = self.leases.claim(settlement, picked, now) + reads
        claimed = {number: rivals[number] for number in picked}
        stolen = self.assignments.steal(claimed, settlement.shard, now)
        self.leases.note_steals(settlement, claimed, stolen, now)
        if late:
            self.leases.backups.update(dict.fromkeys(picked, tuple(sorted(late))))
        starting = [number for number in (*picked, *early) if number not in stolen]
        return entries, [Execute(settlement.job, number, sources) for number in starting]

    def _refill(self, settlement: Settlement, context: ClaimContext, share: float) -> int:
        """Return how many more units to hold: none until a slot or half their target is free."""
        held, spare = len(self.held), self.slots - 1
        # A job that shares the cores keeps a unit waiting, or it has none when it gets a slot.
        ahead = self.slots if share < 1 else 0
        if held > max(rule.lease_units_most(self.mean_ms, self.slots) // 2, ahead, spare):
            return 0
        each_ms = None if self.mean_ms is None else self.mean_ms / share
        remaining = self.selector.undecided(settlement) * settlement.at_first
        volunteers = context.volunteers()
        target = rule.lease_units(each_ms, self.slots, remaining, volunteers)
        if not rule.plenty(remaining, volunteers, ahead):
            ahead = 0
        if ahead:
            target = max(target, ahead + 1)
        return 0 if held > max(target // 2, ahead, spare) else target - held

    def _claimable(self, settlement: Settlement, now: Millis, each_ms: float | None) -> int:
        """Return how many more claims the allowance, and for groups the lease, has room for."""
        room = settlement.room(self.me, now)
        if not settlement.drafting:
            return room
        most = rule.group_claims(
            each_ms, self.slots, settlement.manifest.lease_ms, self.extra_threads
        )
        return max(0, min(room, most - len(self.held.keys() - self.leases.unclaimed)))

    def _readable(self, settlement: Settlement) -> int:
        """Return how many more inputs other nodes would serve before further answers arrive."""
        committed = settlement.grants[self.me].committed if self.me in settlement.grants else 0
        unanswered = len(self.held) + len(self.unannounced) + len(self.answers.known) - committed
        return rule.unanswered_max(committed, settlement.drafting, self.batch) - unanswered

    def _claim_started(self, settlement: Settlement, context: ClaimContext) -> list[Entry]:
        """Claim the units that were started early. Finished ones come first, and then commit."""
        now, leases = context.now, self.leases
        for number in [n for n in self.unannounced if settlement.unit(n).final]:
            del self.unannounced[number]
        finished = list(self.unannounced)[: settlement.room(self.me, now)]
        for number in finished:
            self.answers.add(number, *self.unannounced.pop(number))
        entries = leases.claim(settlement, finished, now, hold=False)
        if context.paused:
            return entries
        running = [number for number in leases.held if number in leases.unclaimed]
        due = running[: self._claimable(settlement, now, self.mean_ms)] if running else []
        return entries + leases.claim(settlement, due, now)

    def started(self) -> Iterable[int]:
        """Return the held units that have gone to the runtime."""
        stolen = self.assignments.stolen()
        return [number for number in self.held if number not in stolen] if stolen else self.held

    def _commits_soon(self) -> bool:
        """Whether another frame with commitments will follow shortly, and none is being made.

        Reveals wait for that frame, since a frame costs every peer as much for one entry as for
        ten.
        """
        if self.answers.ready or self.answers.making:
            return False
        return len(self.held) > rule.LEASE_UNITS_FIRST * self.slots  # true only for short units

    def _doable(
        self, settlement: Settlement, now: Millis, ends_at: Millis | None, each_ms: float | None
    ) -> int:
        """Return how many more units can finish by ``ends_at``; an unmeasured one takes a lease."""
        if ends_at is None:
            return rule.CLAIM_UNITS_MAX
        lasts_ms = settlement.manifest.lease_ms if each_ms is None else max(1.0, each_ms)
        rounds = int(max(0, ends_at - now) / lasts_ms)
        return max(0, min(rule.CLAIM_UNITS_MAX, rounds * self.slots - len(self.held)))

    def leave(self, settlement: Settlement) -> list[Entry]:
        """Close the job on this node, and reveal every written commitment at once."""
        self.open = self.opening = False
        self.open_at = self.rescan_at = None
        self.assignments.barriers.clear()
        return self.answers.leave(settlement)

    # ---- own frames --------------------------------------------------------------------------

    def written(
        self, settlement: Settlement, frame: FrameHash, entries: tuple[Entry, ...], now: Millis
    ) -> None:
        """Note a signed frame of this node. A Commit raises the allowance, so scan again."""
        soon = self.rescan_at is not None and self.rescan_at <= now + RESCAN_MS
        if soon and any(isinstance(entry, Commit) for entry in entries):
            self.rescan_at = None
        self.answers.written(settlement, frame, entries, now)

    def taken_back(
        self, settlement: Settlement, entries: tuple[Entry, ...]
    ) -> tuple[list[Entry], list[Effect]]:
        """Apply an own frame that this node had lost, and release the units that it answers.

        A commitment whose seed is lost stays a debt, and its unit goes on without it.
        """
        done: dict[int, bool] = {}
        for entry in entries:
            match entry:
                case Commit(items=items):
                    done.update((item.unit, True) for item in items)
                case Reveal(items=items):
                    for item in items:
                        done[item.unit] = True
                        self.answers.heard(item)
                case Failure(unit=unit):
                    done[unit] = self.selector.refused[unit] = True
                case _:
                    pass
        return self.leases.give_back(settlement, done.keys() & self.held.keys())

    def wanted(self, settlement: Settlement, numbers: Sequence[int]) -> None:
        """Note that the publisher wants more replicas of these units."""
        self.rescan_at = None
        self.answers.wanted(settlement, numbers)

    # ---- what came of an execution -----------------------------------------------------------

    def executed_unit(
        self, settlement: Settlement, number: int, digest: Digest, length: int, wall_ms: int
    ) -> None:
        """Queue a durably stored output for commitment, even if its claim has ended."""
        self.held.pop(number, None)
        if self.starvation.failures:
            self.starvation.fed()
            self.rescan_at = None
        before = float(wall_ms) if self.mean_ms is None else self.mean_ms
        self.mean_ms = 0.8 * before + 0.2 * wall_ms
        if number in self.answers.known or settlement.unit(number).final:
            return
        if number in self.leases.unclaimed:
            self.unannounced[number] = digest, length
        else:
            self.answers.add(number, digest, length)

    def faulted_unit(
        self, settlement: Settlement, number: int, kind: str, reason: str, now: Millis
    ) -> list[Entry]:
        """Report a failure if the job is at fault; release the unit if this machine may be.

        After ``GIVE_UP_TRIES`` local faults, a unit that times out is left to others, and one that
        crashes its process counts as the job's fault.
        """
        release = self.leases.drop(number)
        if number in self.leases.unclaimed:  # a failure counts only after a claim
            return []
        if kind in ("wall", "crash"):
            self.local_faults[number] = self.local_faults.get(number, 0) + 1
        often = self.local_faults.get(number, 0) >= GIVE_UP_TRIES
        if kind in RELEASED_FAULTS and not (often and kind == "crash"):
            if often:
                self.selector.refused[number] = True
            self.rescan_at = Millis(now + OPEN_RETRY_MS)  # let others try first
            return release
        unit = settlement.unit(number)
        if (
            self.me in unit.failures
            or number in self.answers.known
            or number in self.selector.refused
        ):
            return []
        self.selector.refused[number] = True
        return [Failure(number, unit.attempt, f"{kind}: {reason}"[:200])]

    def unavailable_unit(self, number: int, now: Millis) -> list[Entry]:
        """Release a unit whose input could not be fetched, or whose output is lost."""
        release = self.leases.drop(number)
        self.unannounced.pop(number, None)
        self.answers.lost(number)
        self.rescan_at = Millis(now + OPEN_RETRY_MS)
        return release

    def deadlines(self, paused: bool) -> list[Millis]:
        """Return the times at which the volunteer needs a tick."""
        compare_at = self.answers.compare_at
        times = list(compare_at.values()) if self.open and compare_at else []
        if paused:
            times += [Millis(held.until - GIVE_BACK_MS) for held in self.held.values()]
        else:
            if leases := self.leases.held:
                times.append(min([held.renew_at for held in leases.values()]))
            times += [barrier.ends_at for barrier in self.assignments.barriers.values()]
            if self.open_at is not None:
                times.append(self.open_at)
            if self.open and self.rescan_at is not None:
                times.append(self.rescan_at)
        times += self.answers.reveals()
        return times
