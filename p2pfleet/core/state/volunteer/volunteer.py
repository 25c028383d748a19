"""The volunteer's side of one job: claim units and have them executed.

Units whose turn is this volunteer's go to the runtime at once, stolen ones after a sync
(``turns``). The runtime fetches inputs while other units run and returns one event per unit. A
claim is released if the unit is decided meanwhile, or has enough better-ranked claims. ``answers``
handles the outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice

import msgspec

from p2pfleet.core.effects import (
    Effect,
    Execute,
    OpenJob,
    Withdraw,
)
from p2pfleet.core.model.ids import Digest, FrameHash, Millis, PeerId
from p2pfleet.core.model.permission import FREE, Permission
from p2pfleet.core.rules import claims as rule
from p2pfleet.core.rules import shards
from p2pfleet.core.rules.backoff import backoff
from p2pfleet.core.state.volunteer.answers import Answers, Counts
from p2pfleet.core.state.volunteer.numeric_classes import NumericClasses
from p2pfleet.core.state.volunteer.turns import Crew, Turns
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.leases import GIVE_UP_TRIES
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import (
    AuthorPosition,
    Claim,
    Commit,
    Entry,
    Failure,
    Release,
    Reveal,
)

OPEN_RETRY_MS = 2_000
OPEN_RETRY_MAX_MS = 60_000
RESCAN_MS = 500
LISTEN_MS = 500
SCAN_UNITS = 4_096
SCAN_OTHERS = 256
"""How many units of others are passed over in search of an own turn."""
NEGLECTED_MS = 10_000
"""A unit that has waited this long for a further vote is stolen before own turns are taken."""
YOUNG_CLAIM_MS = 1_000
GIVE_BACK_MS = 500
SLOW_UNIT_MS = 2_000
BARRED_MS = 60_000
RELEASED_FAULTS = ("wall", "killed", "crash")

Picks = dict[int, Sequence[PeerId] | None]
"""Units to claim: ``None`` where it is this volunteer's turn, else its rivals."""


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A claim of our own: since when, until when, and when to renew it if the unit still runs."""

    since: Millis
    until: Millis
    renew_at: Millis


class Steal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Until its sync ends, who claimed a stolen unit first; from then on, who can only follow."""

    earlier: tuple[PeerId, ...] | None = None
    later: tuple[PeerId, ...] = ()


_NO_STEAL = Steal()


class Volunteer(msgspec.Struct):
    """Claims of our own, and how long units take here; ``answers`` are what came of them.

    ``refused`` are units that this machine leaves to others or has called a failure.
    ``local_faults`` counts executions that this machine broke.
    ``order`` are all units as this volunteer
    prefers them, ``places`` where each stands in it; ``classes`` says whether numeric classes
    disagree, and ``eligible_at`` from when on this volunteer may take a unit, by the trust
    snapshot of a number and as a debtor or not: ``eligible_by``. Before ``quiet_until`` no claim
    has to be renewed or lapses. ``idle`` says that there was nothing to claim at the last look.
    Until ``listens_until`` others are heard, who may have claimed as much of a budget that is
    nearly used up. ``caught_up`` says that the others were asked what they have claimed so far.
    """

    me: PeerId
    slots: int
    answers: Answers
    turns: Turns
    classes: NumericClasses = msgspec.field(default_factory=NumericClasses)
    open: bool = False
    opening: bool = False
    open_at: Millis | None = None
    open_failures: int = 0
    order: list[int] = []
    places: dict[int, int] = {}
    cursor: int = 0
    served: dict[int, bool] = {}
    held: dict[int, Held] = {}
    steals: dict[int, Steal] = {}
    quiet_until: Millis = Millis(0)
    refused: dict[int, bool] = {}
    local_faults: dict[int, int] = {}
    eligible_at: dict[int, Millis] = {}
    eligible_by: tuple[int, bool] = (-1, False)
    rescan_at: Millis | None = None
    idle: bool = False
    listens_until: Millis = Millis(0)
    mean_ms: float | None = None
    caught_up: bool = False

    @classmethod
    def create(cls, me: PeerId, slots: int) -> Volunteer:
        """A volunteer that has not opened the job yet."""
        return cls(me, slots, Answers(me), Turns(me))

    # ---- the job itself ----------------------------------------------------------------------

    def opened_job(
        self, settlement: Settlement, now: Millis, sources: tuple[PeerId, ...]
    ) -> list[Effect]:
        """Model and table are here. Claims of ours from before a restart are taken up again."""
        manifest = settlement.manifest
        self.open = True
        self.opening = False
        self.caught_up = manifest.shards > 1  # a shard is served only once its frames are here
        if manifest.shards == 1:
            self._prefer(rule.preference(manifest.salt, manifest.units, self.me))
        effects: list[Effect] = []
        for number in sorted(settlement.leases.holding.get(self.me, {})):
            until = settlement.leases.until(self.me, number)
            if until is not None and until > now and number not in self.held:
                self._hold([number], now, until)
                settlement.dirty[number] = True
                effects.append(Execute(settlement.job, number, sources))
        return effects

    def _prefer(self, order: list[int]) -> None:
        self.order = order
        self.places = {number: place for place, number in enumerate(order)}
        self.cursor = 0

    def serve(self, settlement: Settlement, served: tuple[int, ...]) -> None:
        """From now on units of these shards are worked on, and of no others."""
        terms = settlement.manifest
        self.served = dict.fromkeys(served, True)
        numbers: list[int] = []
        for shard in served:
            numbers.extend(shards.units_of(terms.salt, terms.units, terms.shards, shard))
        self._prefer(rule.preferred(terms.salt, terms.units, terms.shards, numbers, self.me))
        self.rescan_at = None
        settlement.all_dirty = True
        for number in [n for n in settlement.begun if settlement.shard(n) not in self.served]:
            del settlement.begun[number]

    def owing(self, settlement: Settlement) -> dict[int, bool]:
        """Shards in which something is not finished: under a claim, or not revealed."""
        numbers = [*self.held, *self.answers.owing()]
        return {settlement.shard(number): True for number in numbers}

    def _hold(
        self, numbers: Iterable[int], now: Millis, until: Millis, since: Millis | None = None
    ) -> None:
        renew_at = Millis(until - (until - now) // 3)
        held = Held(now if since is None else since, until, renew_at)
        self.held.update(dict.fromkeys(numbers, held))
        self.quiet_until = min(self.quiet_until, renew_at)

    def start_opening(self, settlement: Settlement, sources: tuple[PeerId, ...]) -> list[Effect]:
        """Ask for model and table, unless that is under way."""
        if self.open or self.opening:
            return []
        if not sources:
            self.open_at = None  # the next peer that says hello brings it about
            return []
        self.opening = True
        self.open_at = None
        return [OpenJob(settlement.job, settlement.manifest, sources)]

    def not_opened(self, now: Millis) -> None:
        """Try again later, more and more rarely."""
        self.opening = False
        self.open_failures += 1
        delay = backoff(OPEN_RETRY_MS, OPEN_RETRY_MAX_MS, self.open_failures - 1)
        self.open_at = Millis(now + delay)

    # ---- units -------------------------------------------------------------------------------

    def advance(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        sources: Callable[[], tuple[PeerId, ...]],
        volunteers: Callable[[], int],
        paused: bool,
        alone: bool,
        barred: Callable[[int], bool] = lambda number: False,
        permission: Permission = FREE,
        portion: Callable[[Millis], float] = lambda now: 1.0,
        other_class: Callable[[int], bool] = lambda number: False,
        crew: Callable[[int], Crew] = lambda shard: Crew(),
        has_frames: Callable[[int, AuthorPosition], bool] = lambda shard, position: True,
    ) -> tuple[list[Entry], list[Effect]]:
        """Give up what is not needed; unless the owner paused the node, take on what is, as far as
        ``permission`` goes.

        ``sources`` may have the inputs; ``volunteers`` share the work, this one among them;
        ``alone`` says that the publisher is away;
        ``barred`` of which units another's output is here, which are others' affair for a while;
        ``portion`` how much of the cores the job can count on (up to 1; 0: others go first);
        ``other_class`` which units are left to another numeric class; ``crew`` who else takes turns
        in a shard; ``has_frames`` whether a shard's frames below a position are here.
        """
        entries: list[Entry] = []
        effects: list[Effect] = []
        if self.held:
            entries, effects = self._give_up(settlement, now, counts)
            if settlement.dirty or settlement.all_dirty:
                beyond = budget.beyond(settlement, self.me, now)
                given, withdrawn = self.give_back(settlement, self.held.keys() & beyond)
                entries, effects = entries + given, effects + withdrawn
        if self.answers.batches:
            patient = not paused and self._commits_soon()
            entries.extend(self.answers.reveal(settlement, now, counts, patient))
        settlement.dirty.clear()
        settlement.all_dirty = False
        if self.answers.ready:
            effects.extend(self.answers.commit(settlement))
        if paused:
            # Rather than let claims lapse, which would count against us.
            lapsing = [n for n, held in self.held.items() if held.until - GIVE_BACK_MS <= now]
            given, withdrawn = self.give_back(settlement, lapsing)
            return entries + given, effects + withdrawn
        if self.held:
            entries.extend(self._renew(settlement, now))
        if self.turns.barriers:
            confirmed = [n for n in self.turns.passed(has_frames, now) if n in self.held]
            for number in confirmed:
                claimants = settlement.leases.claimants(number, now)
                crew_now = self.turns.crews[settlement.shard(number)].connected
                self.steals[number] = Steal(later=tuple(p for p in crew_now if p not in claimants))
                effects.append(Execute(settlement.job, number, sources()))
        if self.rescan_at is not None and self.rescan_at <= now:
            self.rescan_at = None
        if not permission.takes_units:
            return entries, effects
        if not self.open or self.rescan_at is not None:
            return entries, effects
        if not self.caught_up:
            self.caught_up = True
            self.turns.look(0, crew(0))
            self.turns.wait_for(0, self.turns.crews[0].connected, (), now)
        if self.turns.barriers and self.turns.catching_up:
            return entries, effects
        if now < self.listens_until:
            self.rescan_at = self.listens_until
            return entries, effects
        part = portion(now)
        if not part:
            self.rescan_at = Millis(now + RESCAN_MS)
            return entries, effects
        # Who shares the cores keeps a unit waiting, or has none when its turn comes.
        ahead = self.slots if part < 1 else 0
        if len(self.held) > max(rule.lease_units_most(self.mean_ms, self.slots) // 2, ahead):
            return entries, effects
        # Where others are served in between, a unit takes so much longer to come back.
        each_ms = None if self.mean_ms is None else self.mean_ms / part
        remaining, others = self._left(settlement) * settlement.at_first, volunteers()
        target = rule.lease_units(each_ms, self.slots, remaining, others)
        if not rule.plenty(remaining, others, ahead):
            ahead = 0
        if ahead:
            target = max(target, ahead + 1)
        if len(self.held) <= max(target // 2, ahead):
            debtor = settlement.in_debt(self.me, now)
            room = min(target - len(self.held), settlement.leases.room(self.me, now, debtor))
            room = min(room, self._doable(settlement, now, permission.ends_at, each_ms))
            for shard in self.served or (0,):
                self.turns.look(shard, crew(shard))
            rivals = self._pick(settlement, now, counts, room, alone, barred, other_class)
            picked = list(rivals)
            allowed = budget.within(settlement, picked, now, others)
            if len(allowed) < len(picked):
                picked, self.listens_until = allowed, Millis(now + LISTEN_MS)
            self.idle = not picked
            self.rescan_at = None if picked else Millis(now + RESCAN_MS)
            if picked:
                until = Millis(now + settlement.manifest.lease_ms)
                entries.append(Claim(tuple(sorted(picked))))
                near = sources()
                settlement.leases.claim(self.me, picked, now, debtor)
                self._hold(picked, now, until)
                at_once = self._steal(settlement, {n: rivals[n] for n in picked}, now)
                effects += [Execute(settlement.job, number, near) for number in at_once]
        return entries, effects

    def _steal(self, settlement: Settlement, claimed: Picks, now: Millis) -> list[int]:
        """Begin a sync for the claimed units that are the turn of others; return the rest."""
        self.turns.forget(claimed)
        by_shard: dict[int, dict[int, Sequence[PeerId]]] = {}
        for number, rivals in claimed.items():
            if rivals is not None:
                by_shard.setdefault(settlement.shard(number), {})[number] = rivals
        waiting: set[int] = set()
        for shard, units in by_shard.items():
            if self.turns.wait_for(shard, chain.from_iterable(units.values()), units, now):
                waiting.update(units)
        self.steals = {n: s for n, s in self.steals.items() if n in self.held and n not in claimed}
        for number in sorted(waiting):
            self.steals[number] = Steal(earlier=tuple(settlement.leases.claimants(number, now)))
        return [number for number in claimed if number not in waiting]

    def started(self) -> Iterable[int]:
        """The held units that have gone to the runtime."""
        stolen = self.turns.stolen()
        return [number for number in self.held if number not in stolen] if stolen else self.held

    def _commits_soon(self) -> bool:
        """Whether a frame with commitments is to come in a moment, and none is being written now.
        Reveals go along with it: a frame costs everybody as much for one entry as for ten."""
        if self.answers.ready or self.answers.making:
            return False
        return len(self.held) > rule.LEASE_UNITS_FIRST * self.slots  # only short units are so many

    def _doable(
        self, settlement: Settlement, now: Millis, ends_at: Millis | None, each_ms: float | None
    ) -> int:
        """How many more units are expected to be done by then; how long one takes is taken for a
        lease's time as long as nobody knows."""
        if ends_at is None:
            return rule.CLAIM_UNITS_MAX
        lasts_ms = settlement.manifest.lease_ms if each_ms is None else max(1.0, each_ms)
        rounds = int(max(0, ends_at - now) / lasts_ms)
        return max(0, min(rule.CLAIM_UNITS_MAX, rounds * self.slots - len(self.held)))

    def _left(self, settlement: Settlement) -> int:
        """How many units are left of the shards that are served."""
        if settlement.manifest.shards == 1:
            return settlement.count("open")
        return sum(settlement.undecided(shard) for shard in self.served)

    def _renew(self, settlement: Settlement, now: Millis) -> list[Entry]:
        if now < self.quiet_until:
            return []
        due = sorted([number for number, held in self.held.items() if held.renew_at <= now])
        for number in due:
            until = Millis(now + settlement.manifest.lease_ms)
            self._hold([number], now, until, since=self.held[number].since)
        self.quiet_until = min([held.renew_at for held in self.held.values()])
        return [Claim(tuple(due))] if due else []

    def _give_up(
        self, settlement: Settlement, now: Millis, counts: Counts
    ) -> tuple[list[Entry], list[Effect]]:
        released: list[int] = []
        lapsed: list[int] = []
        stop_now: list[int] = []
        dirty, all_dirty = settlement.dirty, settlement.all_dirty
        if now < self.quiet_until and not all_dirty and self.held.keys().isdisjoint(dirty):
            return [], []
        for number, held in self.held.items():
            if held.until <= now:
                lapsed.append(number)
                continue
            # A claim that was worth keeping stays so, unless something happens to its unit.
            if not (all_dirty or number in dirty):
                continue
            steal = self.steals.get(number, _NO_STEAL)
            if settlement.crowded_out(number, self.me, now, counts, steal.earlier, steal.later):
                released.append(number)
                if self._worth_stopping(now - held.since):
                    stop_now.append(number)
        if not released and not lapsed:
            return [], []
        for number in released:
            del self.held[number]
            settlement.leases.release(self.me, number)
        for number in lapsed:  # counted as such, as everybody else does
            del self.held[number]
        entries: list[Entry] = [Release(tuple(sorted(released)))] if released else []
        effects: list[Effect] = []
        kill = sorted(lapsed + stop_now)
        if kill:
            effects.append(Withdraw(settlement.job, tuple(kill), kill=True))
        keep = sorted(set(released) - set(stop_now))
        if keep:
            effects.append(Withdraw(settlement.job, tuple(keep), kill=False))
        return entries, effects

    def _worth_stopping(self, age_ms: int) -> bool:
        """Whether ending an execution that has lost its claim saves more than a new sandbox costs.
        One that is half done runs on: its vote still counts."""
        if self.mean_ms is None:
            return age_ms < YOUNG_CLAIM_MS
        return self.mean_ms > SLOW_UNIT_MS and age_ms < self.mean_ms / 2

    def _pick(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        room: int,
        alone: bool,
        barred: Callable[[int], bool],
        other_class: Callable[[int], bool],
    ) -> Picks:
        """Choose up to ``room`` units: own turns before those of others, and of each kind first
        the units that others have begun, so that answers meet."""
        picked: Picks = {}
        if room <= 0:
            return picked
        by = (settlement.snapshot_number, settlement.in_debt(self.me, now))
        if self.eligible_by != by:
            self.eligible_at.clear()
            self.eligible_by = by
        early = now < settlement.everybody_at
        theirs: Picks = {}
        begun = [number for number in settlement.begun if self._free(number)]
        for number in sorted(begun, key=self.places.__getitem__):
            if len(picked) >= room:
                return picked
            wanted = self._wants(settlement, number, now, counts, alone, barred, early)
            if wanted and not other_class(number):
                rivals = self._rivals(settlement, number, now, counts)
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
                and self._free(number)
                and self._wants(settlement, number, now, counts, alone, barred, early)
            ):
                rivals = self._rivals(settlement, number, now, counts)
                (picked if rivals is None else theirs)[number] = rivals
                if rivals is not None and passed_over is None:
                    passed_over = place
        if passed_over is not None:
            self.cursor = passed_over
        return picked | dict(islice(theirs.items(), room - len(picked)))

    def _rivals(
        self, settlement: Settlement, number: int, now: Millis, counts: Counts
    ) -> list[PeerId] | None:
        """Return who may claim a wanted unit ahead of this volunteer; ``None`` if it has its turn
        even if all of them do."""
        shard, unit = settlement.shard(number), settlement.units.get(number)
        flying = [peer for peer in settlement.flying(number, now, counts) if peer != self.me]
        early = now < settlement.everybody_at
        rivals = [
            peer
            for peer in self.turns.before_me(
                settlement.manifest.salt, shard, settlement.run(number)
            )
            if peer not in flying
            and (unit is None or not (peer in unit.commits or peer in unit.failures))
            and counts(peer)
            and not (early and settlement.eligible_at(number, peer, now) > now)
        ]
        mine = settlement.missing(number, [*flying, *rivals], now)
        return None if mine and self.turns.crews[shard].complete else rivals

    def _free(self, number: int) -> bool:
        """Whether nothing of ours stands against a claim on a unit."""
        if number in self.held or number in self.answers.known or number in self.refused:
            return False
        return number in self.places

    def _wants(
        self,
        settlement: Settlement,
        number: int,
        now: Millis,
        counts: Counts,
        alone: bool,
        barred: Callable[[int], bool],
        early: bool,
    ) -> bool:
        # Asked of every undecided unit again and again (a quarter of a volunteer's time): what
        # costs little is asked first.
        unit = settlement.units.get(number)
        if (unit is not None and unit.final) or not budget.affordable(settlement, number):
            return False
        at = self.eligible_at.get(number) if early else now
        if at is None:
            at = self.eligible_at[number] = settlement.eligible_at(number, self.me, now)
        owed = None if unit is None else unit.waiting(self.me)
        if owed is not None and now - owed.seen < settlement.debt_ms:
            return False  # what we cannot reveal we run once more only if nobody else does
        if unit is not None and unit.state == "certified" and unit.asked <= unit.replicas:
            return False
        if at > now:
            return False
        others = [p for p in settlement.flying(number, now, counts) if p != self.me]
        if owed is not None and others:
            return False
        if not settlement.missing(number, others, now):
            return False
        # Who could copy the answer stands back, as long as there may be somebody who could not.
        stands_back = barred(number)
        return not stands_back or (
            not alone and now - settlement.units[number].latest_vote > BARRED_MS
        )

    def give_back(
        self, settlement: Settlement, numbers: Iterable[int]
    ) -> tuple[list[Entry], list[Effect]]:
        """Stop running these units, which are held, and let others have them."""
        given = tuple(sorted(numbers))
        if not given:
            return [], []
        for number in given:
            del self.held[number]
            settlement.leases.release(self.me, number)
        return [Release(given)], [Withdraw(settlement.job, given, kill=True)]

    def release_all(self) -> list[Entry]:
        """Give every claim back (the owner stops the node)."""
        numbers = tuple(sorted(self.held))
        self.held.clear()
        return [Release(numbers)] if numbers else []

    def leave(self, settlement: Settlement) -> list[Entry]:
        """The node leaves the job for now: reveal what is committed to, whoever waits for it."""
        self.open = self.opening = False
        self.open_at = self.rescan_at = None
        self.turns.barriers.clear()
        return self.answers.leave(settlement)

    # ---- own frames --------------------------------------------------------------------------

    def written(
        self, settlement: Settlement, frame: FrameHash, entries: tuple[Entry, ...], now: Millis
    ) -> None:
        """A frame of our own is signed: there is room for more claims if it commits to answers."""
        soon = self.rescan_at is not None and self.rescan_at <= now + RESCAN_MS
        if soon and any(isinstance(entry, Commit) for entry in entries):
            self.rescan_at = None
        self.answers.written(settlement, frame, entries, now)

    def taken_back(
        self, settlement: Settlement, entries: tuple[Entry, ...]
    ) -> tuple[list[Entry], list[Effect]]:
        """A frame of our own that was lost here and that others still had: what it says is done.

        What it commits to without a seed here stays a debt, and the unit goes on without it.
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
                    done[unit] = self.refused[unit] = True
                case _:
                    pass
        return self.give_back(settlement, done.keys() & self.held.keys())

    def wanted(self, settlement: Settlement, numbers: Sequence[int]) -> None:
        """The publisher wants more of these units."""
        self.rescan_at = None
        self.answers.wanted(settlement, numbers)

    # ---- what came of an execution -----------------------------------------------------------

    def executed_unit(
        self, settlement: Settlement, number: int, digest: Digest, length: int, wall_ms: int
    ) -> None:
        """The output is durably here: it will be committed to, late or not."""
        self.held.pop(number, None)
        before = float(wall_ms) if self.mean_ms is None else self.mean_ms
        self.mean_ms = 0.8 * before + 0.2 * wall_ms
        if number in self.answers.known or settlement.unit(number).final:
            return
        self.answers.add(number, digest, length)

    def faulted_unit(
        self, settlement: Settlement, number: int, kind: str, reason: str, now: Millis
    ) -> list[Entry]:
        """The unit cannot be run: the job's fault is told; our own bad luck is a release.

        A unit that was too slow for this machine three times is left to others; one that crashed
        its child three times is the job's fault after all.
        """
        held = self.held.pop(number, None)
        if kind in ("wall", "crash"):
            self.local_faults[number] = self.local_faults.get(number, 0) + 1
        often = self.local_faults.get(number, 0) >= GIVE_UP_TRIES
        if kind in RELEASED_FAULTS and not (often and kind == "crash"):
            if often:
                self.refused[number] = True
            self.rescan_at = Millis(now + OPEN_RETRY_MS)  # others first: they may do better
            return [Release((number,))] if held is not None else []
        unit = settlement.unit(number)
        if self.me in unit.failures or number in self.answers.known or number in self.refused:
            return []
        self.refused[number] = True
        return [Failure(number, unit.attempt, f"{kind}: {reason}"[:200])]

    def unavailable_unit(self, number: int, now: Millis) -> list[Entry]:
        """The input could not be had (or the output is gone): leave the unit to others for now."""
        held = self.held.pop(number, None)
        self.answers.lost(number)
        self.rescan_at = Millis(now + OPEN_RETRY_MS)
        return [Release((number,))] if held is not None else []

    def deadlines(self, paused: bool) -> list[Millis]:
        """When this side wants to be ticked: at the first of these."""
        compare_at = self.answers.compare_at
        times = list(compare_at.values()) if self.open and compare_at else []
        if paused:
            times += [Millis(held.until - GIVE_BACK_MS) for held in self.held.values()]
        else:
            if self.held:
                times.append(min([held.renew_at for held in self.held.values()]))
            times += [barrier.ends_at for barrier in self.turns.barriers.values()]
            if self.open_at is not None:
                times.append(self.open_at)
            if self.open and self.rescan_at is not None:
                times.append(self.rescan_at)
        times += self.answers.reveals()
        return times
