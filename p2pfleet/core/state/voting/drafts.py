"""Drafts: the tokens of an answer, which later volunteers check instead of generating them.

A draft is only a hint. A false one costs its checker a pass and cannot change the checker's answer
by more than the gap rule allows (``protocol/generation.md``).
"""

from msgspec.structs import replace

from p2pfleet.core.effects import Effect, Execute
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import Draft, Entry


def note(settlement: Settlement, author: PeerId, entry: Draft) -> None:
    """Keep an author's first draft of a unit that is not final."""
    unit = settlement.units.get(entry.unit)
    if unit is None or not unit.final:
        settlement.drafts.setdefault(entry.unit, {}).setdefault(author, entry.tokens)


def best(settlement: Settlement, number: int, counts: Counts) -> bytes:
    """Return the draft to execute a unit with; empty if there is none.

    Only authors that have committed count. A voter for the certified answer comes first. Otherwise
    it is the latest, because a checker writes a draft only if it rejected an earlier one.
    """
    known, unit = settlement.drafts.get(number), settlement.units.get(number)
    if not known or unit is None:
        return b""
    authors = [peer for peer in known if peer in unit.commits and counts(peer)]
    if unit.certificate is not None:
        authors = [peer for peer in authors if peer in unit.voters_for] or authors
    return known[authors[-1]] if authors else b""


def attach(settlement: Settlement, effects: list[Effect], counts: Counts) -> list[Effect]:
    """Return ``effects`` with a draft in each execution that can have one."""
    if not settlement.drafts:
        return effects
    return [
        replace(each, draft=best(settlement, each.unit, counts)) if type(each) is Execute else each
        for each in effects
    ]


def offer(settlement: Settlement, number: int, tokens: bytes, counts: Counts) -> list[Entry]:
    """Return the entry for this node's own tokens, unless others would get them anyway."""
    if not tokens or tokens == best(settlement, number, counts):
        return []
    return [Draft(number, tokens)]
