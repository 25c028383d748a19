"""The remaining execution budget of a job (``protocol/jobs.md``, *Effort*).

Each node counts from the frames it has. Active claims count as executions.
"""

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
    """Return the units that the budget allows to start. One with a lost output is exempt.

    Each of the ``volunteers`` takes at most half its share of the rest, or one, because others may
    claim at the same moment.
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
    """Whether the budget allows another execution of a unit, ignoring running claims."""
    if settlement.manifest.effort.budget is None:
        return True
    return _left(settlement, settlement.shard(number)) > 0 or _lost(settlement, number)


def ample(settlement: Settlement, shard: int) -> bool:
    """Whether the budget covers the most replicas that a shard's undecided units may take."""
    terms = settlement.manifest
    most = settlement.undecided(shard) * terms.stop.replicas_max
    return terms.effort.budget is None or _left(settlement, shard) >= most


def beyond(settlement: Settlement, peer: PeerId, now: Millis) -> list[int]:
    """Return the units that ``peer`` must release because concurrent claims overdrew the budget.

    Lower unit numbers stay, and on each unit lower ranks.
    """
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
    """Charge the budget for units that an author reports as executed, once per author."""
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
    """Refund the executions of an excluded peer."""
    for number in settlement.tried.pop(author, ()):
        settlement.spent[settlement.shard(number)] -= 1


def _lost(settlement: Settlement, number: int) -> bool:
    """Whether the publisher wants a certified unit again because it lacks the output."""
    unit = settlement.units.get(number)
    return unit is not None and unit.state == "certified" and unit.asked > unit.replicas


def _left(settlement: Settlement, shard: int) -> int:
    """Return a shard's remaining executions."""
    budget = settlement.manifest.effort.budget
    assert budget is not None
    return part_of(budget, settlement.manifest.shards, shard) - settlement.spent.get(shard, 0)


def _claims(settlement: Settlement, now: Millis) -> dict[int, list[tuple[int, PeerId]]]:
    """Return the running claims on uncertified units, by shard."""
    found: dict[int, list[tuple[int, PeerId]]] = {}
    for peer, held in settlement.leases.holding.items():
        for number in () if peer in settlement.excluded else held:
            unit = settlement.units.get(number)
            certified = unit is not None and unit.state == "certified"
            if settlement.leases.units[number][peer].until > now and not certified:
                found.setdefault(settlement.shard(number), []).append((number, peer))
    return found
