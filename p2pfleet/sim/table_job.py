"""A statistical model of one job with a confidence rule, without a network or a clock.

A unit gets votes until the rule certifies a result. The publisher executes ringers, disputed units
and the sample that the core's ``Lots`` draws, as ``Judge`` does; other results are
settled with their lot. Only such an execution exposes a peer. Its unsettled votes are then
withdrawn, and it returns as a newcomer.
"""

import math
import random
from collections import deque
from dataclasses import dataclass

from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules import audit, credibility
from p2pfleet.core.rules import terms as defaults
from p2pfleet.core.rules.reputation import moved
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.wire.messages import RINGERS_MAX
from p2pfleet.sim.table_rivals import TRUSTED_FROM, Fleet
from p2pfleet.sim.table_rule import QuickRule

AUDIT_PPM, SMALL_AUDIT_PPM, SMALL_UNITS = 20_000, 100_000, 1_000
"""A thinner sample than the default, so that the errors of the stop rule show."""
NEWCOMER_TURN = 0.25
"""Peers unknown to the snapshot become eligible two doublings after the known ones: a quarter of
their chance at a unit."""


@dataclass(frozen=True, slots=True)
class TableTerms:
    """What the publisher assumes and asks for; all other terms are the defaults.

    Attributes:
        online: If false the job is detached: every unit is voted on before the first audit.
        audits: If false there is no sample and there are no ringers.
        common_cause: If false the product rule alone certifies.
    """

    assumed_ppm: int
    error_ppb: int
    online: bool = True
    audits: bool = True
    common_cause: bool = True

    def audit_ppm(self, units: int) -> int:
        """Return the sampled share of a job's units, in millionths."""
        return (AUDIT_PPM if units > SMALL_UNITS else SMALL_AUDIT_PPM) if self.audits else 0

    def ringers(self, units: int) -> int:
        """Return the number of ringers in a job."""
        return min(RINGERS_MAX, defaults.ringers_for(units)) if self.audits else 0


@dataclass(slots=True)
class Outcome:
    """Counts over ``units``; ``executions`` includes audits, ringers and repeated work.

    ``accepted_wrong`` and ``single`` (one vote) describe the first certificate of each unit.
    """

    units: int = 0
    accepted_wrong: int = 0
    settled_wrong: int = 0
    single: int = 0
    executions: int = 0
    audits: int = 0
    ringers: int = 0
    reopened: int = 0

    def add(self, other: Outcome) -> None:
        """Add the counts of another job."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


class JobRun:
    """One job from its first vote to its last lot. A vote or result is ``True`` if it is right."""

    def __init__(self, fleet: Fleet, terms: TableTerms, chance: random.Random) -> None:
        self._fleet = fleet
        self._terms = terms
        self._chance = chance
        assumed, error = terms.assumed_ppm, terms.error_ppb
        self._rule = QuickRule(
            assumed, error, snapshot=fleet.history > 0, common_cause=terms.common_cause
        )
        self._voters_max = min(defaults.replicas_for_confidence(assumed, error), fleet.peers)
        self._of_newcomers = credibility.replicas_missing({}, 0, assumed, error) or self._voters_max
        self._faulty = fleet.faulty()
        self._checks = fleet.records(chance)
        self._records = [Record(milli=checks * MILLI) for checks in self._checks]
        self._proven = [False] * fleet.peers
        self._voted: list[list[int]] = [[] for _ in range(fleet.peers)]
        self._lied_on = [chance.random() < fleet.sabotage for _ in range(fleet.units)]
        self._ringers = set(chance.sample(range(fleet.units), terms.ringers(fleet.units)))
        self._votes: list[dict[int, bool]] = [{} for _ in range(fleet.units)]
        self._winner: list[bool | None] = [None] * fleet.units
        self._settled = [False] * fleet.units
        self._first = [True] * fleet.units
        self._lots = Lots(terms.audit_ppm(fleet.units), fleet.units)
        self._secret = chance.randbytes(32)
        self._listed: dict[int, bool] = {}
        self._touched: deque[int] = deque()
        self._optional = audit.optional_checks(fleet.units)
        self._present = terms.online
        self._alarmed = False
        ringers = len(self._ringers)
        self.outcome = Outcome(units=fleet.units, ringers=ringers, executions=ringers)

    def run(self) -> Outcome:
        """Certify, audit and settle every unit."""
        units = range(self._fleet.units)
        if not self._present:
            for unit in units:
                self._certify(unit)
            self._present = True
        for unit in units:
            self._touched.append(unit)
            self._advance(last=unit == units[-1])
        assert all(self._settled)
        self.outcome.settled_wrong = self._winner.count(False)
        return self.outcome

    # ---- volunteers --------------------------------------------------------------------------

    def _certify(self, unit: int) -> None:
        """Add votes until a result is certified or the unit is left to the publisher."""
        votes, rule = self._votes[unit], self._rule
        sides = self._sides(unit)
        weight = {
            side: math.prod(map(rule.odds, sides[side])) if sides[side] else 0.0 for side in sides
        }
        winner = self._certified(sides) if votes else None
        while winner is None:
            split = sides[True] and sides[False] and len(votes) > self._of_newcomers
            if len(votes) >= self._voters_max or (split and self._present and self._optional):
                return
            peer = self._next_voter(votes)
            right = votes[peer] = not self._lies(peer, unit)
            self._voted[peer].append(unit)
            self.outcome.executions += 1
            sides[right].append(self._checks[peer])
            weight[right] = (weight[right] or 1.0) * rule.odds(self._checks[peer])
            hopeless = rule.hopeless(weight[right], weight[not right])
            if not hopeless and rule.reaches(sides[right], sides[not right]):
                winner = right
        self._winner[unit] = winner
        if self._first[unit]:
            self._first[unit] = False
            self.outcome.accepted_wrong += not winner
            self.outcome.single += len(votes) == 1

    def _sides(self, unit: int) -> dict[bool, list[int]]:
        """Return the checks of the voters for the right and for the wrong result."""
        sides: dict[bool, list[int]] = {True: [], False: []}
        for peer, right in self._votes[unit].items():
            sides[right].append(self._checks[peer])
        return sides

    def _certified(self, sides: dict[bool, list[int]]) -> bool | None:
        return next((s for s in sides if self._rule.reaches(sides[s], sides[not s])), None)

    def _lies(self, peer: int, unit: int) -> bool:
        if not (self._lied_on[unit] and self._faulty[peer]):
            return False
        return not self._fleet.on_off or self._checks[peer] >= TRUSTED_FROM

    def _next_voter(self, votes: dict[int, bool]) -> int:
        """Draw a peer that has not voted; newcomers come late, and not beyond their share."""
        random_ = self._chance.random
        tries = 0
        while True:
            peer = int(random_() * self._fleet.peers)
            if peer in votes:
                continue
            if self._rule.snapshot and not self._checks[peer] and tries < self._fleet.peers:
                tries += 1
                newcomers = sum(not self._checks[voter] for voter in votes)
                if newcomers + 1 > max(1, len(votes) - newcomers) or random_() >= NEWCOMER_TURN:
                    continue
            return peer

    # ---- the publisher -----------------------------------------------------------------------

    def _advance(self, last: bool) -> None:
        """Review the units that changed, audit complete blocks, and settle complete lots."""
        lots = self._lots
        while True:
            while self._touched:
                self._review(self._touched.popleft())
            for unit in lots.take(last and lots.sampled):
                self._settle(unit)
            drawn = lots.draw(self._secret, last)
            if drawn is None:
                return
            if self._winner[drawn]:
                lots.accept(drawn)
            else:
                lots.reject(drawn)
            self._execute(drawn)

    def _review(self, unit: int) -> None:
        if self._settled[unit]:
            return
        if self._winner[unit] is None:
            self._certify(unit)
        if unit in self._ringers or self._check_needed(unit):
            self._execute(unit)
        elif self._optional and self._check_useful(unit):
            self._optional -= 1
            self._execute(unit)
        elif unit not in self._listed:
            self._listed[unit] = True
            self._lots.add(unit)

    def _check_needed(self, unit: int) -> bool:
        """Whether the replicas are used up, or a peer that passed an execution here dissents."""
        votes, winner = self._votes[unit], self._winner[unit]
        if winner is None:
            return len(votes) >= self._voters_max
        return any(right != winner and self._proven[peer] for peer, right in votes.items())

    def _check_useful(self, unit: int) -> bool:
        """Whether the votes differ, or a cheat was found and no voter has passed an execution."""
        votes = self._votes[unit]
        if len(set(votes.values())) > 1:
            return True
        return self._alarmed and not any(self._proven[peer] for peer in votes)

    def _execute(self, unit: int) -> None:
        """Settle a unit with the publisher's own result, and check its voters against it."""
        if unit not in self._ringers:
            self.outcome.audits += 1
            self.outcome.executions += 1
        self._unlist(unit)
        if self._winner[unit] is False:
            self.outcome.reopened += 1
            self._touched.extend(self._listed)
        self._winner[unit] = self._settled[unit] = True
        for peer, right in self._votes[unit].items():
            self._proven[peer] = right
            self._move(peer, "audited" if right else "failed audit")
            if not right:
                self._exclude(peer)

    def _exclude(self, peer: int) -> None:
        self._alarmed = self._terms.audits
        units, self._voted[peer] = self._voted[peer], []
        for unit in units:
            if self._settled[unit]:
                continue
            del self._votes[unit][peer]
            winner = self._winner[unit]
            if winner is not None and self._certified(self._sides(unit)) != winner:
                self.outcome.reopened += 1
                self._winner[unit] = None
                self._unlist(unit)
                self._touched.append(unit)

    def _settle(self, unit: int) -> None:
        """Settle a unit with its lot; a voter passes a check if the others suffice without it."""
        del self._listed[unit]
        self._settled[unit] = True
        winner, sides = bool(self._winner[unit]), self._sides(unit)
        for peer, right in self._votes[unit].items():
            if right == winner:
                others = list(sides[winner])
                others.remove(self._checks[peer])
                if self._rule.reaches(others, sides[not winner]):
                    self._move(peer, "confirmed")

    def _unlist(self, unit: int) -> None:
        if self._listed.pop(unit, False):
            self._lots.remove(unit)

    def _move(self, peer: int, kind: str) -> None:
        record = self._records[peer] = moved(self._records[peer], kind)
        self._checks[peer] = record.checks
