"""The claims by which volunteers may read a job's inputs, and what they were given for them.

Leases depend on clocks, and an archived job has none. This ledger follows from the frames alone.
``node/access.py`` decides by it (``protocol/readers.md``).
"""

from collections.abc import Callable, Iterable

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import CLAIM_UNITS_MAX, unanswered_max
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import AuthorPosition, Claim, Commit, Failure, Frame, Read, Release

CLAIMS_KEPT = 2 * CLAIM_UNITS_MAX
FORGIVE_MS = 300_000
"""A volunteer at its limit gets one more unit after so long, or it could never answer again."""


class OpenClaim(msgspec.Struct, gc=False):
    """A claim whose frame lies just below ``position``, and the nodes that got the input for it."""

    position: AuthorPosition
    given_to: tuple[PeerId, ...] = ()


class Reader(msgspec.Struct):
    """One author's ``claimed`` units, and the ``unanswered`` ones that it got from this node."""

    claimed: dict[int, bool] = {}
    unanswered: dict[int, bool] = {}
    answered: int = 0
    given_at: Millis = Millis(0)


class Readers(msgspec.Struct):
    """The claims that are neither released nor answered.

    Attributes:
        batch: The items in a unit of the job; 0 if units are not batches.
        claims: By unit and author.
        late: The (unit, author) of each claim that arrived when the unit needed no more votes.
    """

    batch: int = 0
    authors: dict[PeerId, Reader] = {}
    claims: dict[int, dict[PeerId, OpenClaim]] = {}
    late: dict[tuple[int, PeerId], bool] = {}

    def hear(self, frame: Frame, is_open: Callable[[int], bool] = lambda unit: True) -> None:
        """Take in a frame, before its votes are counted."""
        author, reader = frame.author, self._reader(frame.author)
        # A commitment also ends a claim that follows it. No patterns, see rules.admission.
        for entry in sorted(frame.entries, key=lambda one: type(one) is Commit):
            if type(entry) is Claim or type(entry) is Read:
                position = AuthorPosition(author, frame.incarnation, frame.sequence + 1)
                for unit in entry.units:
                    if unit not in reader.claimed:
                        self._begin(reader, unit, position, is_open(unit))
            elif type(entry) is Release:
                self._end(author, entry.units)
            elif type(entry) is Commit:
                units = [item.unit for item in entry.items]
                had = [reader.unanswered.pop(unit, unit in reader.claimed) for unit in units]
                reader.answered += sum(had)
                self._end(author, units)
            elif type(entry) is Failure:
                reader.unanswered.pop(entry.unit, None)
                self._end(author, (entry.unit,))
        while len(reader.claimed) > CLAIMS_KEPT:  # a claim that lapses is never released
            self._end(author, (next(iter(reader.claimed)),))

    def _reader(self, author: PeerId) -> Reader:
        return self.authors.get(author) or self.authors.setdefault(author, Reader())

    def _begin(self, reader: Reader, unit: int, position: AuthorPosition, in_time: bool) -> None:
        reader.claimed[unit] = True
        self.claims.setdefault(unit, {})[position.author] = OpenClaim(position)
        if not in_time:
            self.late[unit, position.author] = True
        elif self.late:
            self.late.pop((unit, position.author), None)

    def _end(self, author: PeerId, units: Iterable[int]) -> None:
        claimed = self.authors[author].claimed
        for unit in units:
            if claimed.pop(unit, False):
                del self.claims[unit][author]
                if not self.claims[unit]:
                    del self.claims[unit]

    def has_claimed(self, author: PeerId, unit: int) -> bool:
        """Whether an author's claim on a unit stands."""
        return author in self.claims.get(unit, ())

    def has_room(self, settlement: Settlement, author: PeerId, unit: int, now: Millis) -> bool:
        """Whether an author's limit lets it read a unit.

        The commitments of a debtor count as no answers until it reveals them.
        """
        reader = self.authors.get(author) or Reader()
        if unit in reader.unanswered or now - reader.given_at >= FORGIVE_MS:
            return True
        owed = len(settlement.owed[author]) if settlement.in_debt(author, now) else 0
        most = unanswered_max(max(0, reader.answered - owed), settlement.drafting, self.batch)
        return len(reader.unanswered) + owed < most

    def charge(self, author: PeerId, unit: int, now: Millis) -> None:
        """Note that an author gets a unit's input, or its key."""
        reader = self._reader(author)
        if unit not in reader.unanswered:
            reader.unanswered[unit], reader.given_at = True, now

    def is_given(self, peer: PeerId, unit: int) -> bool:
        """Whether a node was admitted to a unit's input for a claim that still stands."""
        return any(peer in claim.given_to for claim in self.claims.get(unit, {}).values())
