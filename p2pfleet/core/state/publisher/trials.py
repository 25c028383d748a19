"""Comparisons of a unit's answers with one output, and what their verdicts say of the voters."""

from collections.abc import Iterator

import msgspec

from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.rules.reputation import DIFFERED
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.voting.units import Unit

DISSENT = "dissent"


class OutputComparison(msgspec.Struct):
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
        """Return how an answer compares, as in ``Compared``."""
        return "same" if digest == self.digest else self.verdicts.get(digest, "unavailable")

    def compared(self, candidate: Digest, own: Digest, verdict: str) -> None:
        """Note the result of a comparison, if it is one that this trial waits for."""
        if own == self.digest and self.waiting.pop(candidate, False):
            self.verdicts[candidate] = verdict

    def is_lost(self, unit: Unit, peer: PeerId) -> bool:
        """Whether a peer has voted for an output that could not be fetched."""
        votes = unit.votes.get(peer, ())
        return bool(votes) and self.verdicts.get(votes[0].digest) == "unavailable"

    def _backs(self, unit: Unit, peer: PeerId) -> bool:
        """Whether a peer has endorsed an answer, and only right ones."""
        return {self.verdict(one.digest) for one in unit.endorsed.get(peer, ())} == {"same"}

    def outcomes(
        self, unit: Unit, context: Context, any_class: bool, ties: bool = False
    ) -> Iterator[tuple[PeerId, str]]:
        """Yield (peer, kind of update) for each peer that answered a unit executed here.

        With ``any_class``, a near answer of another class is no mismatch. With ``ties``, right
        answers of one class can have different bytes.
        """
        for peer, votes in sorted(unit.votes.items()):
            if any(unit.opened.get((peer, vote.attempt)) is False for vote in votes):
                continue  # caught already: it had not committed to these bytes
            digest, declared = votes[0].digest, context.numeric_class(peer)
            verdict = self.verdict(digest)
            if verdict == "same":
                yield peer, self.kind
            elif digest not in self.verdicts:
                continue  # it came too late, or counts for nothing and was not fetched
            elif verdict == "unavailable" and not context.present(peer) and self._backs(unit, peer):
                continue  # keepers store only the output that it endorsed
            elif verdict == "near" and any_class and declared != context.numeric_class(context.me):
                continue
            elif (ties and verdict == "unavailable") or not context.proves_fault(
                peer, verdict, any_class
            ):
                yield peer, DIFFERED
            else:
                yield peer, "failed ringer" if self.kind == "ringer" else "failed audit"
        for peer in sorted(unit.failures):
            yield peer, DIFFERED
