"""Drop old settled units from the publisher's memory. The store keeps their rows and frames."""

from collections.abc import Callable
from itertools import islice

from p2pfleet.core.model.ids import FrameHash, PeerId
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.state.voting.units import PRUNED, Unit

KEPT_UNITS = 4_096
"""The most recently settled units stay whole: late votes on them may still prove a fault."""
STEP_UNITS = 256


def prune(settlement: Settlement, needed: Callable[[int], bool]) -> dict[int, Unit]:
    """Replace the oldest settled units by ``PRUNED``, unless they are ``needed``; return them."""
    excess = len(settlement.whole) - KEPT_UNITS
    if excess < STEP_UNITS:
        return {}
    pruned: dict[int, Unit] = {}
    for number in list(islice(settlement.whole, excess)):
        del settlement.whole[number]
        unit = settlement.units[number]
        if needed(number):
            settlement.whole[number] = True
        elif not unit.unrevealed:  # a debt can be paid only while its commitment is known
            pruned[number], settlement.units[number] = unit, PRUNED
    entries: dict[tuple[FrameHash, int], PeerId] = {}
    for number, unit in pruned.items():
        for peer, votes in unit.votes.items():
            settlement.answered[peer].pop(number, None)
            settlement.pruned_votes += len(votes)
        entries.update(((c.frame, c.index), p) for p, own in unit.commits.items() for c in own)
    for key, author in entries.items():
        items = settlement.commits[key].entry.items
        done = all(settlement.units.get(item.unit) is PRUNED for item in items)
        if done and key not in settlement.parked.get(author, ()):
            del settlement.commits[key]
    return pruned
