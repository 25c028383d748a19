"""End a job early, when its deadline has passed or its budget is exhausted.

Only the publisher does this. Unanswered units fail with the reason, certified units are settled as
usual, and then the job closes. A publisher that was offline or suspended first catches up with its
peers.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules import effort as rule
from p2pfleet.core.rules.shards import units_of
from p2pfleet.core.state.voting import ballots, budget
from p2pfleet.core.state.voting.settlement import Counts, Outcome, Settlement

LOOK_MS = 1_000
ASLEEP_MS = 60_000
LOST_MS = 3_600_000
UNITS_A_LOOK = 4_096
USED_UP = "the job's budget of executions is used up"
TOO_LATE = "the job's deadline passed"
LOST = "it was answered, but nobody had the output within an hour of the job's deadline"


class Ending(msgspec.Struct):
    """The early end of one job.

    ``over`` gives the reason for each shard that ends, and ``left`` are its units still to visit.
    The job has had ``votes`` votes since ``quiet_since``. The publisher has been awake from
    ``since`` to ``seen_at``.
    """

    over: dict[int, str] = {}
    left: list[int] = []
    look_at: Millis = Millis(0)
    votes: int = 0
    quiet_since: Millis = Millis(0)
    since: Millis | None = None
    seen_at: Millis = Millis(0)

    def advance(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        *,
        deadline_at: Millis | None,
        company: bool,
        busy: Callable[[int], bool],
        lost: Callable[[], list[int]],
        auditing: bool = False,
    ) -> Outcome:
        """Fail the units whose deadline or budget has run out.

        ``deadline_at`` is monotonic, and ``company`` says whether volunteers are connected. Units
        that the publisher is ``busy`` with, or with an answer in progress, are spared. Those with a
        ``lost`` output fail later, since a holder may return. A spent budget ends nothing while the
        publisher is ``auditing``, which may refund it.
        """
        outcome = Outcome()
        effort = settlement.manifest.effort
        if (effort.budget is None and deadline_at is None) or now < self.look_at:
            return outcome
        self.look_at = Millis(now + LOOK_MS)
        if self.since is None or now - self.seen_at > ASLEEP_MS:
            self.since = now
        self.seen_at = now
        if settlement.votes != self.votes:
            self.votes, self.quiet_since = settlement.votes, now
        passed = partial(
            rule.passed, now=now, since=self.since, quiet_since=self.quiet_since, company=company
        )
        late = deadline_at is not None and passed(deadline_at)
        heard = passed(settlement.since) and not auditing  # caught up after any absence
        for shard in range(settlement.manifest.shards):
            if shard in self.over or not (late or (heard and budget.spent_up(settlement, shard))):
                continue
            self.over[shard] = TOO_LATE if late else USED_UP
            terms = settlement.manifest
            self.left.extend(units_of(terms.salt, terms.units, terms.shards, shard))
        if not self.over:
            return outcome
        looked, self.left = self.left[:UNITS_A_LOOK], self.left[UNITS_A_LOOK:]
        if self.left:
            self.look_at = Millis(now + 1)
        for number in sorted({*looked, *settlement.begun}):
            reason = self.over.get(settlement.shard(number))
            if reason is None or busy(number):
                continue
            if not self._coming(settlement, number, now, counts, late):
                settlement.fail(number, reason, outcome)
        if late and deadline_at is not None and now - max(deadline_at, self.since) >= LOST_MS:
            for number in sorted(lost()):
                if not busy(number):
                    settlement.fail(number, LOST, outcome)
        return outcome

    @staticmethod
    def _coming(
        settlement: Settlement, number: int, now: Millis, counts: Counts, late: bool
    ) -> bool:
        """Whether an answer is in progress; after the deadline, only one already committed to."""
        unit = settlement.units.get(number)
        if unit is not None and unit.state == "certified":
            return True
        if ballots.may_agree(settlement, number, now, counts):
            return True
        if late:
            owed = () if unit is None else unit.unrevealed.values()
            return any(each.seen > now - settlement.debt_ms for each in owed)
        return bool(settlement.flying(number, now, counts))

    def deadline(self) -> Millis | None:
        """Return when the next units are to be visited."""
        return self.look_at if self.left else None
