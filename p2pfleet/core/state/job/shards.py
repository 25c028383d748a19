"""Shard membership in one job: the shards this node serves, and what it knows of the others.

A volunteer's home is its most preferred shard that is unfinished and has room. It also helps one
understaffed shard. Reports from other peers only decide where it looks; it then acts on what it
finds there, so a false report costs at most a detour.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate

import msgspec

from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules import shards as rule
from p2pfleet.core.wire.messages import SHARD_ROWS_MAX, Manifest, ShardRow, ShardsSummary

LOOK_MS = 5_000
DWELL_MS, DWELL_MAX_MS = 30_000, 120_000
SPARE_MS, SPARE_REPORT_MS = 15_000, 120_000
HESITATE_MS = 10_000
STEP_MS = 10_000
UNHEARD_MS = 60_000
STALE_MS = 300_000
TELL_MS = 600_000
RECALLED_MS = 30_000
DOUBT_MS = 60_000
DOUBT_DOUBLINGS = 3
OVERSTATED = 4
MEMBERS_MAX = 256
HELD_MAX = 64
AGE_MAX_S = 3_600
VISIT_MS = 5_000
VISITS = 16
VISITED = 2
OVERDUE_PERIODS = 2
KEPT_KNOWN = 8
CALL_MORE_MS = 60_000
UNIT_MS = 10_000
REPORT_STALE_MS = 30_000
ANSWER_MS = 5_000
SETTLE_IN_MS = 10_000
CAUGHT_UP_MS = 1_000
CATCH_UP_MS = 60_000
CATCH_UP_MAX_MS = 120_000

Groups = dict[int, dict[PeerId, bool]]
"""Peers by shard."""
ByPeer = dict[PeerId, list[int]]


class Heard(msgspec.Struct, frozen=True, array_like=True):
    """A report on a shard: its volunteers, its undecided units, and the report's time."""

    members: int
    open: int
    at: Millis


class ShardContext(msgspec.Struct, frozen=True):
    """What the choice of shards needs to know of this node's own work.

    Attributes:
        need: How many volunteers a unit needs at first.
        undecided: Returns how many units of a shard are undecided, by the frames here.
        free: Whether this node has no claim and no unrevealed answer in a shard.
        idle: Whether the last scan for units found nothing.
        unit_ms: How long a unit takes here.
        spare_slots: All slots of a node that should fill them in another shard; otherwise 0.
    """

    need: int
    undecided: Callable[[int], int]
    free: Callable[[int], bool]
    idle: bool = True
    unit_ms: int = UNIT_MS
    spare_slots: int = 0


class Shards(msgspec.Struct):
    """This node serves its ``home`` shard and at most one ``helped`` shard.

    Attributes:
        leaving: The home while this node finishes its work there before it moves.
        since: When it began to serve a shard; ``met`` is when it found another member there.
        known: The shards that it has served, or of which it has frames.
        members: By shard, the connected peers that serve it; ``serves`` is the inverse.
        holders: By shard, those that only keep its frames; ``holds`` is the inverse.
        hosts: The connected hosts that take part. They have the frames of every shard.
        heard: The latest report on each shard.
        starving: Since when a shard has too few members.
        recalled: When the publisher last wanted more of a finished or abandoned shard.
        doubted: The shard that this node entered to verify a report, with that report.
        misled: Whether that report was false. ``doubts`` counts checks in a row that found no lie.
        reported_open: The reported open units of a joined shard, until this node has caught up.
        spare_since: Since when nothing is left to do at home.
        delivered_at: When the last new frame of a shard arrived.
        asked: Peers that owe an answer to a ShardsSummary.
    """

    me: PeerId
    salt: bytes
    count: int
    crowd: int
    began: Millis
    dwell_ms: int
    home: int | None = None
    helped: int | None = None
    leaving: int | None = None
    since: dict[int, Millis] = {}
    met: dict[int, Millis] = {}
    known: dict[int, bool] = {}
    members: Groups = {}
    holders: Groups = {}
    hosts: dict[PeerId, bool] = {}
    serves: ByPeer = {}
    holds: ByPeer = {}
    heard: dict[int, Heard] = {}
    starving: dict[int, Millis] = {}
    recalled: dict[int, Millis] = {}
    order: list[int] = []
    look_at: Millis | None = None
    doubt_at: Millis | None = None
    doubted: tuple[int, Heard] | None = None
    misled: bool = False
    doubts: int = 0
    reported_open: dict[int, int] = {}
    spare_since: Millis | None = None
    visited: list[int] = []
    visit_at: Millis = Millis(0)
    visits: int = 0
    delivered_at: dict[int, Millis] = {}
    cursor: int = 0
    told_at: dict[PeerId, Millis] = {}
    asked: dict[PeerId, bool] = {}

    @classmethod
    def create(cls, me: PeerId, manifest: Manifest, now: Millis) -> Shards:
        """Return the state for a job that this node has just learned of."""
        dwell_ms = max(DWELL_MS, min(manifest.lease_ms, DWELL_MAX_MS))
        return cls(me, manifest.salt, manifest.shards, manifest.trust.crowd, now, dwell_ms)

    # ---- who serves what ---------------------------------------------------------------------

    @property
    def served(self) -> tuple[int, ...]:
        """The shards that this node serves, its home first."""
        if self.count == 1:
            return (0,)
        home, helped = self.home, self.helped
        if home is None:
            return () if helped is None else (helped,)
        return (home,) if helped is None else (home, helped)

    def joined(self, peer: PeerId, shard: int) -> bool:
        """Note that ``peer`` serves a shard; return whether that is new."""
        mates = self.members.setdefault(shard, {})
        if peer in mates or len(mates) >= MEMBERS_MAX:
            return False
        mates[peer] = True
        self._drop(self.holders, self.holds, peer, shard)
        self._note(self.members, self.serves, peer, shard, rule.SERVED_MAX)
        return True

    def left(self, peer: PeerId, shard: int) -> bool:
        """Note that ``peer`` only keeps the frames of a shard; return whether that is new."""
        self._drop(self.members, self.serves, peer, shard)
        keepers = self.holders.setdefault(shard, {})
        if peer in keepers or len(keepers) >= MEMBERS_MAX:
            return False
        keepers[peer] = True
        self._note(self.holders, self.holds, peer, shard, HELD_MAX)
        return True

    def gone(self, peer: PeerId) -> None:
        """Forget a peer that has disconnected."""
        self.told_at.pop(peer, None)
        self.asked.pop(peer, None)
        self.hosts.pop(peer, None)
        for groups, of in ((self.members, self.serves), (self.holders, self.holds)):
            for shard in list(of.get(peer, ())):
                self._drop(groups, of, peer, shard)

    def _note(self, groups: Groups, of: ByPeer, peer: PeerId, shard: int, most: int) -> None:
        mine = of.setdefault(peer, [])
        mine.append(shard)
        while len(mine) > most:
            self._drop(groups, of, peer, mine[0])

    @staticmethod
    def _drop(groups: Groups, of: ByPeer, peer: PeerId, shard: int) -> None:
        group = groups.get(shard)
        if group is None or group.pop(peer, None) is None:
            return
        if not group:
            del groups[shard]
        of[peer].remove(shard)
        if not of[peer]:
            del of[peer]

    def having(self, shard: int) -> dict[PeerId, bool]:
        """Return the connected peers that have frames of a shard."""
        return {**self.members.get(shard, {}), **self.holders.get(shard, {}), **self.hosts}

    def reports_on(self, shard: int) -> bool:
        """Whether this node is one of a shard's reporters."""
        others = self.having(shard).keys() - self.hosts.keys()
        return self.me in rule.reporters(self.salt, shard, [self.me, *others])

    # ---- reports -----------------------------------------------------------------------------

    def hear(self, rows: tuple[ShardRow, ...], now: Millis) -> None:
        """Take in reports on other shards, keeping the latest of each."""
        for row in rows:
            if row.shard >= self.count or row.shard in self.served:
                continue
            at = Millis(now - 1_000 * row.age_s)
            earlier = self.heard.get(row.shard)
            if earlier is None or earlier.at < at:
                self.heard[row.shard] = Heard(row.members, row.open, at)

    def tell(
        self, job: JobId, undecided: Callable[[int], int], need: int, now: Millis
    ) -> ShardsSummary | None:
        """Return the next summary: served shards, starving ones, then the others in rotation."""
        for shard in self.known:
            if shard in self.served:  # a newcomer does not know the members yet
                knows = now - self.since.get(shard, now) >= SETTLE_IN_MS
                knows = knows and shard not in self.reported_open
            else:
                knows = undecided(shard) == 0
            if knows and self.reports_on(shard):
                self._report(shard, undecided(shard), now)
        fresh = [
            shard
            for shard, heard in self.heard.items()
            if not heard.open or now - heard.at < TELL_MS
        ]
        if not fresh:
            return None
        first = [shard for shard in self.served if shard in self.heard]
        starve = [shard for shard in fresh if self.heard[shard].members < need]
        starve = [shard for shard in starve if self.heard[shard].open][: SHARD_ROWS_MAX // 2]
        rest = sorted({*fresh} - {*first, *starve})
        room = SHARD_ROWS_MAX - len(first) - len(starve)
        start = self.cursor % max(1, len(rest))
        self.cursor += room
        picked = sorted({*first, *starve, *(rest[start:] + rest[:start])[:room]})
        rows = []
        for shard in picked:
            heard = self.heard[shard]
            age_s = min(AGE_MAX_S, max(0, now - heard.at) // 1_000)
            rows.append(ShardRow(shard, min(heard.members, 65_535), heard.open, age_s))
        return ShardsSummary(job, tuple(rows))

    def _report(self, shard: int, undecided: int, now: Millis) -> None:
        mates = len(self.members.get(shard, ())) + (shard in self.served)
        self.heard[shard] = Heard(mates, undecided, now)

    # ---- whom to be connected with -----------------------------------------------------------

    def wants(
        self, job: JobId, undecided: Callable[[int], int], publisher: PeerId, call: bool = False
    ) -> list[PeerTarget]:
        """Return a volunteer's peer targets.

        It looks for members of the served shards, advertises itself for the finished shards that it
        reports on, and reserves a connection for the publisher, which it dials to ``call``.
        """
        found = [
            PeerTarget(rule.meeting_key(job, shard), rule.MATES_MAX, True, self._here(shard))
            for shard in self.served
        ]
        done = [shard for shard in self.known if shard not in self.served and not undecided(shard)]
        kept = [shard for shard in done if self.reports_on(shard)]
        whom = (publisher,) if call else ()
        found.extend(
            PeerTarget(rule.meeting_key(job, shard), 0, provide=True)
            for shard in kept[-KEPT_KNOWN:]
        )
        return [*found, PeerTarget(rule.meeting_key(job, 0), 0, False, (publisher,), whom)]

    def visit(
        self,
        job: JobId,
        undecided: Callable[[int], int],
        final: Callable[[int], bool],
        now: Millis,
        lacking: Mapping[int, Sequence[PeerId]],
    ) -> list[PeerTarget]:
        """Return the publisher's peer targets: a few members each of a few unfinished shards.

        Shards rotate, and those without a connected member go first. Peers that have outputs which
        the publisher is ``lacking`` are dialled too. In a job with aggregators, it visits only the
        shards whose deliveries are overdue.
        """
        overdue_ms = self.overdue_ms
        if now >= self.visit_at:
            self.visit_at = Millis(now + VISIT_MS)
            rotated = [(self.visits + step) % self.count for step in range(self.count)]
            left = [shard for shard in rotated if not final(shard)]
            if overdue_ms:
                since = now - overdue_ms
                left = [
                    shard
                    for shard in left
                    if shard in lacking
                    or (undecided(shard) and self.delivered_at.get(shard, self.began) <= since)
                ]
            alone = [shard for shard in left if shard not in self.members]
            rest = [shard for shard in left if shard in self.members]
            self.visited = sorted((alone + rest)[:VISITS])
            if left:
                self.visits = left[min(VISITS, len(left)) - 1] + 1
        callers = PeerTarget(rule.meeting_key(job, self.count), 0, False, callers=True)
        visits = [
            PeerTarget(
                rule.meeting_key(job, shard),
                VISITED,
                False,
                self._here(shard)[:VISITED],
                tuple(lacking.get(shard, ())[:VISITED]),
            )
            for shard in self.visited
        ]
        return [*visits, callers] if overdue_ms else visits

    @property
    def overdue_ms(self) -> int:
        """How long the publisher waits for an aggregator; 0 if the job has none."""
        return OVERDUE_PERIODS * rule.delivery_ms(self.count)

    def aggregators(self, shard: int, current: Callable[[PeerId], bool]) -> list[PeerId]:
        """Return the lowest-ranked members of a served shard; the first is its aggregator."""
        if not rule.delivery_ms(self.count) or shard not in self.served:
            return []
        members = filter(current, self.members.get(shard, ()))
        return rule.reporters(self.salt, shard, [self.me, *members])

    def _here(self, shard: int) -> tuple[PeerId, ...]:
        return tuple(sorted(self.having(shard))[: rule.MATES_MAX])

    # ---- where to work -----------------------------------------------------------------------

    def recall(self, shard: int, now: Millis) -> None:
        """Note that the publisher wants more of a shard, finished or not."""
        self.recalled[shard] = now
        self.look_at = now

    def look(self, around: ShardContext, now: Millis) -> tuple[list[int], list[int]]:
        """Choose the shards to serve; return those that this node joins, and those it leaves."""
        self.look_at = Millis(now + LOOK_MS)
        if not self.order:
            self.order = rule.preference(self.salt, self.count, self.me)
        before = self.served
        self.leaving = None
        self._check_report(around)
        believes_reports = not self.misled
        if self._moves_on(around, now):
            self.home, self.helped = self.helped, None
        over = self.home is not None and self._over(self.home, around, now)
        self.spare_since = (self.spare_since or now) if over else None
        if self.home is None or over or self._crowded(now):
            found = self._next(around, now)
            if found is not None and self.home is not None and not around.free(self.home):
                self.leaving = self.home
            elif found is not None:
                if found == self.helped:
                    self.helped = None
                self.home = found
        self._help(around, now)
        joined = [shard for shard in self.served if shard not in before]
        left = [shard for shard in before if shard not in self.served]
        for shard in left:
            self.since.pop(shard, None)
            self.met.pop(shard, None)
            self.reported_open.pop(shard, None)
        for shard in joined:
            if believes_reports and shard in self.heard:
                self.reported_open[shard] = self.heard[shard].open
            self.since[shard] = now
            self.known[shard] = True
        if any(not self.settled_in(shard, now) for shard in self.served):
            self.look_at = Millis(now + CAUGHT_UP_MS)
        return joined, left

    def _check_report(self, around: ShardContext) -> None:
        """Note if the doubted shard has more work, or far fewer members, than was reported.

        Each such finding lets this node check the next shard without waiting.
        """
        if self.doubted is None:
            return
        shard, heard = self.doubted
        if shard != self.home or around.free(shard):
            return
        members = 1 + len(self.members.get(shard, ()))
        if around.undecided(shard) > heard.open or heard.members > OVERSTATED * members:
            self.doubted, self.misled, self.doubts = None, True, 0

    def settled_in(self, shard: int, now: Millis) -> bool:
        """Whether this node has served a shard long enough not to repeat the others' work."""
        if self.count == 1 or now - self.since.get(shard, now) >= SETTLE_IN_MS:
            return True
        if not self.members.get(shard):
            return False
        return now - self.met.setdefault(shard, now) >= CAUGHT_UP_MS

    def lacks_reported(self, shard: int, undecided: Callable[[int], int], now: Millis) -> bool:
        """Whether units are undecided here that were reported as decided before this node joined.

        Their frames may be slow, or the report false. So the wait ends a minute after the last
        new frame, and at once for a node that has just found such a report to be false.
        """
        reported = self.reported_open.get(shard)
        if reported is None:
            return False
        since = self.since[shard]
        quiet_ms = now - max(since, self.delivered_at.get(shard, since))
        waits = quiet_ms < CATCH_UP_MS and now - since < CATCH_UP_MAX_MS
        if waits and undecided(shard) > reported:
            return True
        del self.reported_open[shard]
        return False

    def _over(self, shard: int, around: ShardContext, now: Millis) -> bool:
        """Whether there is nothing left to do in a shard."""
        return around.idle and around.free(shard) and self._done(shard, around, now)

    def _moves_on(self, around: ShardContext, now: Millis) -> bool:
        """Whether the helped shard becomes the home, because the home is finished.

        This node can then join a further shard, and catch up there while it still has work.
        """
        if self.home is None or self.helped is None or self._done(self.helped, around, now):
            return False
        return around.free(self.home) and self._done(self.home, around, now)

    def _crowded(self, now: Millis) -> bool:
        """Whether there has been no room at home for a while."""
        if self.home is None or now - self.since.get(self.home, now) < self.dwell_ms:
            return False
        mates = list(self.members.get(self.home, ()))
        return rule.crowded_out(self.salt, self.home, self.me, mates)

    def _done(self, shard: int, around: ShardContext, now: Millis) -> bool:
        recalled = self.recalled.get(shard)
        if recalled is not None and now - recalled < RECALLED_MS:
            return False
        if shard in self.known and not around.undecided(shard):
            return True
        heard = None if shard in self.served else self.heard.get(shard)
        return heard is not None and not heard.open

    def _needs_helpers(self, shard: int, around: ShardContext, now: Millis) -> bool:
        """Whether this node should move to a shard.

        Moving means fetching all its frames, so a node whose home is finished moves only if it is
        called to a shard whose members have more than a minute of work.
        """
        if self.home is None or shard in self.recalled or not self._done(self.home, around, now):
            return True
        heard = self.heard.get(shard)
        if heard is None or now - heard.at > REPORT_STALE_MS:
            return False
        lacking = rule.lacking(heard.open, around.need, around.unit_ms, heard.members)
        if not lacking or self.spare_since is None:
            return False
        steps = (now - self.spare_since) // CALL_MORE_MS  # idle nodes must not all come at once
        return rule.called(self.salt, shard, self.me, lacking, self._everybody(), steps)

    def _everybody(self) -> int:
        """Estimate the number of the job's volunteers."""
        return max(self.crowd, sum(heard.members for heard in self.heard.values()))

    def _next(self, around: ShardContext, now: Millis) -> int | None:
        full: int | None = None
        doubtful: int | None = None
        for shard in self.order:
            if shard == self.home:
                continue
            if self._done(shard, around, now) or not self._needs_helpers(shard, around, now):
                if doubtful is None and shard not in self.known:
                    doubtful = shard
                continue
            heard = self.heard.get(shard)
            if heard is None or heard.members < rule.MATES_MAX or now - heard.at > STALE_MS:
                return shard
            if full is None:
                full = shard
        if self.home is None and full is None and doubtful is not None:
            return self._doubt(doubtful)
        if self.home is None:
            return self.order[0] if full is None else full
        # Reports say that all shards are finished. Verify one now and then, at staggered times.
        if doubtful is None or not self._done(self.home, around, now):
            return None
        if self.doubt_at is None:
            chance = int.from_bytes(rule.rank(self.salt, self.home, self.me)[-4:], "big")
            pause = DOUBT_MS << min(self.doubts, DOUBT_DOUBLINGS)
            self.doubt_at = Millis(now + pause + chance % pause)
        return self._doubt(doubtful) if self.misled or self.doubt_at <= now else None

    def _doubt(self, shard: int) -> int:
        heard = self.heard.get(shard)
        self.doubted = None if heard is None else (shard, heard)
        self.doubt_at, self.misled = None, False
        self.doubts += 1
        return shard

    def _members(self, shard: int, now: Millis) -> int | None:
        """Estimate how many volunteers serve a shard; ``None`` if that is unknown."""
        if shard in self.served:
            return 1 + len(self.members.get(shard, ()))
        heard = self.heard.get(shard)
        if heard is not None and now - heard.at < STALE_MS:
            return max(heard.members, len(self.members.get(shard, ())))
        if self.members.get(shard):
            return None  # a chance sample; a shard that is really short reports it
        return 0 if now - self.began >= UNHEARD_MS else None

    def _starving(self, around: ShardContext, now: Millis) -> dict[int, int]:
        """Return the starving shards to which this node is called, with their other members."""
        found: dict[int, int] = {}
        everybody = self._everybody()
        for shard in range(self.count):
            members = None if shard == self.home else self._members(shard, now)
            if members is not None and shard == self.helped:
                members -= 1
            if members is None or members >= around.need or self._done(shard, around, now):
                self.starving.pop(shard, None)
                continue
            for_ms = now - self.starving.setdefault(shard, now) - HESITATE_MS
            if for_ms < 0:
                continue
            lacking = around.need - members
            steps = for_ms // STEP_MS
            if rule.called(self.salt, shard, self.me, lacking, everybody, steps):
                found[shard] = members
        return found

    def _dispensable(self, shard: int, need: int) -> bool:
        """Whether a shard has enough members of lower ranks, so not all helpers leave at once."""
        mine = rule.rank(self.salt, shard, self.me)
        mates = self.members.get(shard, ())
        return sum(rule.rank(self.salt, shard, mate) < mine for mate in mates) >= need

    def _behind(self, around: ShardContext, now: Millis) -> int | None:
        """Return a shard with units to begin, for a node whose own only wait for their last ones.

        It is drawn in proportion to those units, so that helpers spread as the work does.
        """
        slots = around.spare_slots
        if not slots or any(now - self.since.get(one, now) < SPARE_MS for one in self.served):
            return None
        weights = {
            shard: heard.open - slots * heard.members
            for shard, heard in sorted(self.heard.items())
            if shard not in self.served and heard.members < rule.MATES_MAX
            if heard.open > slots * (heard.members + 1) and now - heard.at < SPARE_REPORT_MS
        }
        if not weights:
            return None
        ends = list(accumulate(weights.values()))
        ticket = int.from_bytes(rule.rank(self.salt, len(self.known), self.me), "big") % ends[-1]
        return list(weights)[bisect_right(ends, ticket)]

    def _help(self, around: ShardContext, now: Millis) -> None:
        held = self.helped
        if held is not None and not around.free(held):
            return
        starving = self._starving(around, now)
        order = rule.most_starving(self.salt, starving)
        if not order and (behind := self._behind(around, now)) is not None:
            self.helped = behind
            return
        if held is None:
            self.helped = order[0] if order else None
            return
        over = self._over(held, around, now)
        dwelt = now - self.since.get(held, now) >= self.dwell_ms
        if dwelt and held not in starving and self._dispensable(held, around.need):
            self.helped = order[0] if order else None
            return
        if over or (dwelt and held in starving):
            others = order if over else order[: order.index(held)]
            others = [shard for shard in others if shard != held]
            if others:
                self.helped = others[0]
