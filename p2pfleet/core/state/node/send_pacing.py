"""Limit the rate of outgoing frames, so that messaging leaves CPU time for the units."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import Millis

MESSAGE_MS = 25
BURST_MS = 1_000


class SendPacer(msgspec.Struct):
    """An allowance of messages: one frame for one peer uses up ``MESSAGE_MS``, and as much comes
    back with time; a second's worth may leave at once.

    Whoever has little to say is never held up. Who writes all the time writes fewer and fuller
    frames, the more peers there are to hear them. ``paid_at`` is when all that has left is paid
    for.
    """

    paid_at: Millis = Millis(0)

    def free_at(self) -> Millis:
        """From when on the next frame may leave."""
        return Millis(self.paid_at - BURST_MS)

    def left(self, messages: int, now: Millis) -> None:
        """A frame has left for so many peers."""
        self.paid_at = Millis(max(self.paid_at, now) + messages * MESSAGE_MS)
