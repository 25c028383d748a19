"""Key delegation: a delegate issues a private job's keys while the publisher is away.

The publisher sends the job's secret as soon as the delegate is connected, and asks it for the list
of peers that received keys. The delegate issues no keys while the publisher is connected, so the
list is stable then.
"""

from collections.abc import Callable

import msgspec

from p2pfleet.core.effects import Effect, HandSecret, KeyGiven, SaveDelegation, SaveKeysGiven
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.wire.messages import READERS_MAX, Entrusted, Manifest, Reader

ASK_MS = 2_000
REFUSED_MS = 10_000  # its owner may allow the publisher meanwhile
LIST_PATIENCE_MS = 15_000
DELEGATED_MAX = 16
"""For how many open jobs one node acts as the delegate."""


class Delegation(msgspec.Struct):
    """The state of a delegation, at the delegate or at the publisher.

    Attributes:
        peer: The delegate; ``None`` while none is known.
        box: At the delegate, the job's encrypted secret.
        readers: At the delegate, the peers that it gave keys, in order.
        handed: At the publisher, whether the delegate has ever received the secret.
        answer: The delegate's last answer since it connected.
        rows: How many of its readers the publisher knows; all of them once ``listed``.
        here: Whether the delegate is connected. It is asked again at ``ask_at``.
        over_at: Until when a finished job waits for the list of readers.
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
        """Send the secret and ask for the readers, until the delegate has listed them all."""
        self.here = self.peer is not None and present(self.peer)
        if self.peer is None or not self.here or self._settled or now < self.ask_at:
            return []
        self.ask_at = Millis(now + ASK_MS)
        return [HandSecret(job, self.peer, salt, self.rows)]

    @property
    def _settled(self) -> bool:
        """Whether nothing more needs asking while the delegate stays connected."""
        return self.answer == "kept" and self.listed

    def answered(
        self, told: Entrusted, given: dict[int, dict[PeerId, bool]], terms: Manifest, now: Millis
    ) -> list[Effect]:
        """Apply the delegate's answer, and add its readers to the publisher's ``given``."""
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
            return effects  # a duplicate, or the answer to an earlier request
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
        """Start over if the delegate has disconnected, since it may issue further keys."""
        if peer == self.peer:
            self.here, self.answer, self.rows, self.listed = False, "", 0, False
            self.ask_at = Millis(0)

    def awaited(self, now: Millis) -> bool:
        """Whether a finished job should stay open for the delegate's list of readers."""
        if not self.handed or self.listed:
            return False
        if self.over_at is None:
            self.over_at = Millis(now + LIST_PATIENCE_MS)
        return now < self.over_at

    def over(self, job: JobId) -> list[Effect]:
        """Store that all readers are known, if that is so when the job ends."""
        return [SaveDelegation(job, b"", listed=True)] if self.listed else []

    def deadline(self) -> Millis | None:
        """Return when the publisher needs a tick."""
        times = [self.over_at] if self.over_at is not None and not self.listed else []
        if self.here and not self._settled:
            times.append(self.ask_at)
        return min(times, default=None)

    # ---- the delegate's side -----------------------------------------------------------------

    def restore(self, box: bytes, rows: tuple[KeyGiven, ...]) -> None:
        """Restore the stored delegation; at the publisher ``box`` is empty."""
        self.box, self.handed = box, not box
        if box:
            self.readers = [Reader(row.unit, row.peer) for row in rows]

    def told(self, job: JobId, first: int) -> Entrusted:
        """Return the answer for a publisher that knows the ``first`` readers."""
        page = tuple(self.readers[first : first + READERS_MAX])
        return Entrusted(job, "kept", first, len(self.readers), page)
