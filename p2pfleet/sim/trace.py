"""The trace hash of a run: the same seed, scenario and code give the same hash."""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect
from p2pfleet.core.events import Event
from p2pfleet.sim.story import Story


class Trace:
    """A SHA-256 hash over every event with its effects, and over every fault, in order.

    Each is encoded as canonical MessagePack, which needs no separators. A received frame is
    represented by its hash, which is shorter.
    """

    def __init__(self, story: Story | None = None) -> None:
        self._hash = hashlib.sha256()
        self._encode = msgspec.msgpack.Encoder().encode
        self.story = story
        self.steps = 0

    def step(
        self, now: int, number: int, name: str, event: Event, effects: Sequence[Effect]
    ) -> None:
        """Record an event that a machine's core handled, and the effects that it returned."""
        self.steps += 1
        short: object = event
        if type(event) is ev.FrameReceived:
            short = (event.source, event.frame.hash)
        self._hash.update(self._encode((now, number, short, effects)))
        if self.story is not None:
            self.story.step(now, name, event, effects)

    def note(self, now: int, name: str, text: str) -> None:
        """Record something that happened outside a core, such as a crash."""
        self._hash.update(self._encode((now, name, text)))
        if self.story is not None:
            self.story.note(now, name, text)

    def digest(self) -> str:
        """The hash so far, as hexadecimal digits."""
        return self._hash.hexdigest()


class Unhashed(Trace):
    """A trace that records nothing; hashing would cost as much as running the cores."""

    def step(self, *what: Any) -> None:
        """Ignore the step."""

    def note(self, *what: Any) -> None:
        """Ignore the note."""
