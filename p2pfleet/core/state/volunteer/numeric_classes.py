"""Homogeneous redundancy: where numeric classes disagree, a unit's replicas come from one class.

A volunteer learns from its own answers whether they do (``protocol/comparison.md``). It then leaves
units that another class has begun to that class, for a limited time.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.volunteer.answers import Answers
from p2pfleet.core.state.voting.settlement import Counts, Settlement

SPLITS_MIN = 2
SPLITS_ONE_IN = 10

ClassOf = Callable[[PeerId], bytes]


class NumericClasses(msgspec.Struct):
    """Collects ``split`` units, on which another class disagreed with this volunteer.

    Once they are frequent, the job is ``homogeneous`` here for good.
    """

    split: dict[int, bool] = {}
    homogeneous: bool = False

    def observe(
        self,
        settlement: Settlement,
        answers: Answers,
        numbers: Iterable[int],
        counts: Counts,
        class_of: ClassOf,
    ) -> None:
        """Look for disagreement between classes on units that have changed."""
        for number in () if self.homogeneous else numbers:
            own, unit = answers.known.get(number), settlement.units.get(number)
            if own is None or unit is None:
                continue
            for peer, votes in unit.votes.items():
                digest = votes[0].digest
                if digest == own[0] or class_of(peer) in (b"", class_of(answers.me)):
                    continue
                verdict = answers.compared.get((number, digest))
                if counts(peer) and (not settlement.soft or verdict in ("near", "different")):
                    self.split[number] = True
        if len(self.split) >= max(SPLITS_MIN, len(answers.known) / SPLITS_ONE_IN):
            self.homogeneous, self.split = True, {}

    def reserved(
        self,
        settlement: Settlement,
        me: PeerId,
        now: Millis,
        counts: Counts,
        class_of: ClassOf,
        volunteers: Sequence[PeerId],
    ) -> Callable[[int], bool]:
        """Return a test for units that are left to another class with enough ``volunteers``."""
        if not self.homogeneous:
            return lambda number: False
        sizes = Counter(class_of(peer) for peer in volunteers if counts(peer))

        def left_to_others(number: int) -> bool:
            peers = settlement.flying(number, now, counts)
            unit = settlement.units.get(number)
            if unit is not None and unit.votes:
                if now - unit.latest_vote >= settlement.manifest.lease_ms:
                    return False  # classes are self-declared, and members may have left
                peers += filter(counts, unit.votes)
            classes = {class_of(peer) for peer in peers}
            if classes & {b"", class_of(me)}:
                return False
            return any(sizes[one] >= settlement.at_first for one in classes)

        return left_to_others
