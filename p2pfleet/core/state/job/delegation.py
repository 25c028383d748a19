"""Key delegation: a delegate issues a private job's keys while the publisher is away.

The publisher sends the job's secret as soon as the delegate is connected, and asks it for the list
of peers that received keys. The delegate issues no keys while the publisher is connected, so the
list is stable then.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from p2pfleet.core.effects import Effect, HandSecret, KeyGiven, SaveDelegation, SaveKeysGiven
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.wire.messages import READERS_MAX, Entrusted, Manifest, Reader

ASK_MS = 2_000
REFUSED_MS = 10_000  # its owner may allow the publisher meanwhile
LIST_PATIENCE_MS = 15_000
DELEGATED_MAX = 16
"""Of how many open jobs one node gives out keys."""


class Delegation(msgspec.Struct):
    """``peer`` is the delegate; ``None`` while nobody is known to be.

    At the delegate the job's secret lies in ``box``, and ``readers`` are those it gave keys, in
    that order. At the publisher ``handed`` says that the delegate has the secret, or had it, and
    ``answer`` what it said last since it came; ``rows`` of its readers are known, and when it is
    ``listed``, all. Until ``over_at`` a job that is done waits for them. ``here``: it can be asked,
    at ``ask_at`` the next time.
    """

    peer: PeerId | None = None
    box: bytes = b""
    readers: list[Reader] = []
    handed: bool = False
    answer: str = ""
    rows: int = 0
    listed: bool = False
    here: bool = False
    ask_at: Millis = Millis(0)
    over_at: Millis | None = None

    # ---- the publisher's side ----------------------------------------------------------------

    def hand_over(
        self, job: JobId, salt: bytes, present: Callable[[PeerId], bool], now: Millis
    ) -> list[Effect]:
        """Give the delegate the secret, and ask for its readers, until all is said."""
        self.here = self.peer is not None and present(self.peer)
        if self.peer is None or not self.here or self._settled or now < self.ask_at:
            return []
        self.ask_at = Millis(now + ASK_MS)
        return [HandSecret(job, self.peer, salt, self.rows)]

    @property
    def _settled(self) -> bool:
        """Whether nothing is to be asked any more, as long as the delegate stays."""
        return self.answer == "kept" and self.listed

    def answered(
        self, told: Entrusted, given: dict[int, dict[PeerId, bool]], terms: Manifest, now: Millis
    ) -> list[Effect]:
        """What the delegate says; its readers come to those that the publisher has ``given``
        keys."""
        self.answer = told.answer
        if told.answer != "kept":
            self.listed = not self.handed  # it gave no keys, or has lost its list
            self.ask_at = Millis(now + REFUSED_MS)
            return []
        effects: list[Effect] = []
        if not self.handed:
            self.handed = True
            effects.append(SaveDelegation(told.job, b"", listed=False))
        if told.first != self.rows:
            return effects  # it comes twice, or is an answer to an earlier question
        fresh: list[KeyGiven] = []
        for unit, peer in ((each.unit, each.peer) for each in told.readers):
            readers = given.setdefault(unit, {}) if unit < terms.units else {peer: True}
            if peer not in readers:
                readers[peer] = True
                fresh.append(KeyGiven(unit, peer))
        if fresh:
            effects.append(SaveKeysGiven(told.job, tuple(fresh)))
        self.rows += len(told.readers)
        self.listed = self.rows >= told.total
        if told.readers:
            self.ask_at = now
        return effects

    def left(self, peer: PeerId) -> None:
        """Somebody went: if it was the delegate, it may give out keys that nobody hears of."""
        if peer == self.peer:
            self.here, self.answer, self.rows, self.listed = False, "", 0, False
            self.ask_at = Millis(0)

    def awaited(self, now: Millis) -> bool:
        """Whether a job that is done should stay open for the delegate's readers."""
        if not self.handed or self.listed:
            return False
        if self.over_at is None:
            self.over_at = Millis(now + LIST_PATIENCE_MS)
        return now < self.over_at

    def over(self, job: JobId) -> list[Effect]:
        """The job has ended: remember whether all readers are known."""
        return [SaveDelegation(job, b"", listed=True)] if self.listed else []

    def deadline(self) -> Millis | None:
        """When the publisher has to look again."""
        times = [self.over_at] if self.over_at is not None and not self.listed else []
        if self.here and not self._settled:
            times.append(self.ask_at)
        return min(times, default=None)

    # ---- the delegate's side -----------------------------------------------------------------

    def restore(self, box: bytes, rows: tuple[KeyGiven, ...]) -> None:
        """What was known before a restart: at the publisher ``box`` is empty."""
        self.box, self.handed = box, not box
        if box:
            self.readers = [Reader(row.unit, row.peer) for row in rows]

    def told(self, job: JobId, first: int) -> Entrusted:
        """The answer to a publisher that knows the ``first`` readers."""
        page = tuple(self.readers[first : first + READERS_MAX])
        return Entrusted(job, "kept", first, len(self.readers), page)
