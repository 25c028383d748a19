"""The remaining execution budget of a job (``protocol/jobs.md``, *Effort*).

Each node counts from the frames it has. Active claims count as executions.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import rank
from p2pfleet.core.rules.effort import part_of
from p2pfleet.core.state.voting.settlement import Settlement


def spent_up(settlement: Settlement, shard: int) -> bool:
    """Whether the shard's part of the job's budget is used up."""
    return settlement.manifest.effort.budget is not None and _left(settlement, shard) <= 0


def within(
    settlement: Settlement, numbers: Sequence[int], now: Millis, volunteers: int
) -> list[int]:
    """Those of these units that may be begun, the first ones first. An answer that is certified and
    got lost is had again whatever it costs.

    Of ``volunteers`` each takes half its share of what is left at most, or one: others may claim as
    much at the same moment, and who gets less than it wanted should hear them first.
    """
    if settlement.manifest.effort.budget is None or not numbers:
        return list(numbers)
    claims, room, found = _claims(settlement, now), dict[int, int](), []
    for number in numbers:
        shard = settlement.shard(number)
        if shard not in room:
            left = _left(settlement, shard) - len(claims.get(shard, ()))
            room[shard] = min(left, max(1, left // (2 * volunteers)))
        left = room[shard]
        if left > 0 or _lost(settlement, number):
            room[shard] = left - 1
            found.append(number)
    return found


def affordable(settlement: Settlement, number: int) -> bool:
    """Whether the budget has anything left for a unit, claims that run not counted."""
    if settlement.manifest.effort.budget is None:
        return True
    return _left(settlement, settlement.shard(number)) > 0 or _lost(settlement, number)


def beyond(settlement: Settlement, peer: PeerId, now: Millis) -> list[int]:
    """The units that a peer holds and has to give back, since several claimed what was left of the
    budget at the same moment: units with low numbers stay, and on them low ranks."""
    if settlement.manifest.effort.budget is None:
        return []
    found = []
    for shard, held in _claims(settlement, now).items():
        left = max(0, _left(settlement, shard))
        if len(held) > left:
            held.sort(key=lambda each: (each[0], rank(settlement.manifest.salt, *each)))
            found += [number for number, who in held[left:] if who == peer]
    return found


def executed(settlement: Settlement, author: PeerId, *numbers: int) -> None:
    """An author says that it has run units. Whoever has the same frames counts the same."""
    if settlement.manifest.effort.budget is None or author in settlement.excluded:
        return
    tried = settlement.tried.setdefault(author, {})
    for number in numbers:
        if number in tried:
            continue
        tried[number] = True
        shard = settlement.shard(number)
        settlement.spent[shard] = settlement.spent.get(shard, 0) + 1


def refund(settlement: Settlement, author: PeerId) -> None:
    """Give back to the budget what an excluded peer said that it had executed."""
    for number in settlement.tried.pop(author, ()):
        settlement.spent[settlement.shard(number)] -= 1


def _lost(settlement: Settlement, number: int) -> bool:
    """Whether the publisher wants more of a certified unit: it has not got the output."""
    unit = settlement.units.get(number)
    return unit is not None and unit.state == "certified" and unit.asked > unit.replicas


def _left(settlement: Settlement, shard: int) -> int:
    """How many more executions the job's budget has for a shard."""
    budget = settlement.manifest.effort.budget
    assert budget is not None
    return part_of(budget, settlement.manifest.shards, shard) - settlement.spent.get(shard, 0)


def _claims(settlement: Settlement, now: Millis) -> dict[int, list[tuple[int, PeerId]]]:
    """Running claims on units that are not certified yet, by shard."""
    found: dict[int, list[tuple[int, PeerId]]] = {}
    for peer, held in settlement.leases.holding.items():
        for number in () if peer in settlement.excluded else held:
            unit = settlement.units.get(number)
            certified = unit is not None and unit.state == "certified"
            if settlement.leases.units[number][peer].until > now and not certified:
                found.setdefault(settlement.shard(number), []).append((number, peer))
    return found
