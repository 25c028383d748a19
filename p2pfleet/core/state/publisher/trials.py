"""Comparisons of a unit's answers with one output, and what their verdicts say of the voters."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.rules.reputation import DIFFERED
from p2pfleet.core.state.voting.units import Unit

DISSENT = "dissent"
AGREES = ("same", "near")
UNEXPLAINED = "unexplained"
"""Near, but from the publisher's own numeric class, where no processor accounts for it."""

NumericClass = Callable[[PeerId], bytes]


def is_foreign(peer: PeerId, me: PeerId, numeric_class: NumericClass) -> bool:
    """Whether a peer says that it has another numeric class than this node."""
    return numeric_class(peer) not in (b"", numeric_class(me))


class Trial(msgspec.Struct):
    """A comparison of the answers to a unit with the output ``digest``.

    Attributes:
        kind: ``audited`` or ``ringer`` where ``digest`` is the publisher's own answer, ``dissent``
            where it is the certified one.
        waiting: Digests under comparison.
        verdicts: The results of the finished comparisons.
        certified: The digest that was certified when the trial began.
    """

    digest: Digest
    kind: str
    waiting: dict[Digest, bool] = {}
    verdicts: dict[Digest, str] = {}
    certified: Digest | None = None

    def verdict(self, digest: Digest) -> str:
        """Return how an answer compares: same, near, different or unavailable."""
        return "same" if digest == self.digest else self.verdicts.get(digest, "unavailable")

    def explain(self, unit: Unit, me: PeerId, numeric_class: NumericClass) -> None:
        """Mark the near verdicts for which no difference of numeric class accounts."""
        own = numeric_class(me)
        for digest, verdict in self.verdicts.items():
            classes = {numeric_class(peer) for peer, _ in unit.holders(digest)}
            if verdict == "near" and own and classes == {own}:
                self.verdicts[digest] = UNEXPLAINED

    def outcomes(
        self, unit: Unit, me: PeerId, numeric_class: NumericClass
    ) -> Iterator[tuple[PeerId, str]]:
        """Yield everybody who answered a unit that was executed here, with its move or ``near``.

        A mismatch proves a fault only within the publisher's own numeric class, where the bytes
        have to be equal. Elsewhere it may be the processor's doing, and a failure report may be
        the machine's.
        """
        for peer, votes in sorted(unit.votes.items()):
            if any(unit.opened.get((peer, vote.attempt)) is False for vote in votes):
                continue  # caught already: it had not committed to these bytes
            digest = votes[0].digest
            verdict = self.verdict(digest)
            if verdict in AGREES:
                yield peer, self.kind if verdict == "same" else verdict
            elif digest not in self.verdicts:
                continue  # it came too late, or counts for nothing and was not fetched
            elif (
                is_foreign(peer, me, numeric_class)
                or verdict in (UNEXPLAINED, "incomplete")
                or (verdict == "unavailable" and not numeric_class(peer))
            ):
                yield peer, DIFFERED
            else:
                yield peer, "failed ringer" if self.kind == "ringer" else "failed audit"
        for peer in sorted(unit.failures):
            yield peer, DIFFERED
