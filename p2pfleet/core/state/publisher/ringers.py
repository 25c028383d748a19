"""Ringers: units whose answers the publisher computed before it published the job."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.wire.messages import Entry, OpenRingers, Ringer


class Ringers(msgspec.Struct):
    """The known ``answers`` by unit, and the ``secret`` that hides them in the manifest's hash."""

    secret: bytes = b""
    answers: dict[int, Digest] = {}
    opened: bool = False

    def open(self) -> list[Entry]:
        """Return the entry that discloses the ringers, the first time only."""
        if self.opened or not self.answers:
            return []
        self.opened = True
        return [
            OpenRingers(self.secret, tuple(Ringer(*each) for each in sorted(self.answers.items())))
        ]
