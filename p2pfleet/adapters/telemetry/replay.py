"""Replay a recorded day as a telemetry source, faster than real time."""

from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, NoReturn

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry.broker import FilePath, SourceSection
from p2pfleet.adapters.telemetry.recorded_lines import Moment, moments
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.telemetry import Listener, SourceState

MIN_RATE, MAX_RATE = 1, 10_000


class ReplaySource(SourceSection, frozen=True, kw_only=True, tag="replay"):
    """``[[telemetry]]`` with ``kind = "replay"``: a recorded day, ``rate`` times as fast."""

    file: FilePath
    rate: Annotated[float, Meta(ge=MIN_RATE, le=MAX_RATE)] = 600.0


class ReplayClock:
    """A :class:`Clock` of a recording: it stands until the replay runs, then goes
    ``rate`` times as fast as trio's. For the policy only: leases and peers live in real time."""

    __slots__ = ("_began_s", "_first_utc_ms", "_rate")

    def __init__(self, first_utc_ms: int, rate: float) -> None:
        self._first_utc_ms = first_utc_ms
        self._rate = rate
        self._began_s: float | None = None

    def start(self) -> None:
        """Let it go; once."""
        if self._began_s is None:
            self._began_s = trio.current_time()

    def monotonic_ms(self) -> int:
        """Recorded milliseconds since the replay began; never jumps."""
        if self._began_s is None:
            return 0
        return int((trio.current_time() - self._began_s) * 1000 * self._rate)

    def wall_ms(self) -> int:
        """The recording's wall clock, in milliseconds since 1970."""
        return self._first_utc_ms + self.monotonic_ms()

    def seconds_until(self, utc_ms: int) -> float:
        """How long it really takes until the recording is so far; 0 if it is."""
        return max(0.0, (utc_ms - self.wall_ms()) / self._rate / 1000)


class Replay:
    """Recorded days as a :class:`Telemetry`, with the clock that belongs to them.

    At rate 600 a day lasts 144 seconds. Raises P2pfleetError if the rate, or any line of the files,
    is not right: all are read once before anything is told. ``ended`` is set after the last line.
    """

    def __init__(self, paths: Path | Sequence[Path], rate: float = 600) -> None:
        if not MIN_RATE <= rate <= MAX_RATE:
            raise P2pfleetError(
                f"A recording cannot be replayed {rate:g} times as fast.",
                f"Choose a rate from {MIN_RATE} to {MAX_RATE}.",
            )
        self._paths = [paths] if isinstance(paths, Path) else list(paths)
        self._told: set[str] = set()
        every = moments(self._paths)
        first = next(every, None)
        deque(every, maxlen=0)  # checks the other lines
        if first is None:
            raise P2pfleetError("The recording is empty.", "Name another day.")
        self.first_utc_ms = first.utc_ms
        self.clock = ReplayClock(first.utc_ms, rate)
        self.ended = trio.Event()
        self._trouble = ""

    @property
    def state(self) -> SourceState:
        """How far it is."""
        is_on = not (self._trouble or self.ended.is_set())
        trouble = self._trouble or ("The recording has ended." if self.ended.is_set() else "")
        return SourceState("replay", is_on, trouble, "", tuple(sorted(self._told)))

    async def run(self, listener: Listener) -> NoReturn:
        """Tell what was heard, each at its time, until cancelled."""
        self.clock.start()
        try:
            for moment in moments(self._paths):
                await trio.sleep(self.clock.seconds_until(moment.utc_ms))
                self._tell(moment, listener)
        except P2pfleetError as error:
            self._trouble = error.message
        self.ended.set()
        await trio.sleep_forever()
        raise AssertionError("forever ended")

    def _tell(self, moment: Moment, listener: Listener) -> None:
        if moment.tariff is not msgspec.UNSET:
            listener.tariff(moment.tariff)
        if moment.plan is not msgspec.UNSET:
            listener.plan(moment.plan)
        for name, value in moment.kept.items():
            listener.say(name, value, fresh=False)
        for name, value in moment.said.items():
            listener.say(name, value)
        self._told |= moment.kept.keys() | moment.said.keys()
        for source in moment.alive:
            listener.alive(source)
