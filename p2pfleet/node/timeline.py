"""Record what a volunteer did in the last 24 hours: computing, idle or paused, and why."""

import logging
from typing import Final, Literal, Protocol, TypedDict

import msgspec
import trio

from p2pfleet.adapters.store import JsonFile
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.energy.preview.chart import WORDS
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.control import ControlMethod
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.power.controller import PowerController

log = logging.getLogger(__name__)

TIMELINE_FILE: Final = "timeline.json"
DAY_MS: Final = 24 * 3_600_000
SPANS_MAX: Final = 3_000
SAMPLE_S: Final = 30.0
SAVE_S: Final = 600.0

State = Literal["computing", "idle", "paused"]


class Activity(Protocol):
    """A machine's slots, its finished units and those in progress."""

    @property
    def slots(self) -> int: ...

    @property
    def executed(self) -> int: ...

    @property
    def under_way(self) -> int: ...


class Span(msgspec.Struct):
    """A period with one state and reason, in UTC milliseconds."""

    start_ms: int
    end_ms: int
    state: State
    reason: str


class TimelineView(TypedDict):
    now_ms: int
    spans: list[Span]


TIMELINE = ControlMethod[TimelineView]("timeline")


class Spans:
    """The spans of the last 24 hours, oldest first. A gap means that the node was not running."""

    def __init__(self, earlier: list[Span]) -> None:
        self.items = earlier
        self._open: Span | None = None

    def note(self, now_ms: int, state: State, reason: str, *, worked: bool = False) -> None:
        """Record the state from ``now_ms`` on. ``worked``: a unit finished since the last call."""
        current = self._open
        if current is not None and now_ms >= current.end_ms:
            if worked and current.state == "idle":  # a whole job can fit between two samples
                current = self._begin(current.end_ms, "computing", "")
            current.end_ms = now_ms
        else:  # a start, or the clock was set back
            current = None
            self.items = [span for span in self.items if span.end_ms <= now_ms]
        if current is None or (current.state, current.reason) != (state, reason):
            self._begin(now_ms, state, reason)
        while len(self.items) > SPANS_MAX or self.items[0].end_ms < now_ms - DAY_MS:
            del self.items[0]

    def _begin(self, now_ms: int, state: State, reason: str) -> Span:
        if self._open is not None and self._open.start_ms == self._open.end_ms == now_ms:
            self.items.pop()
        last = self.items[-1] if self.items else None
        if last is None or (last.end_ms, last.state, last.reason) != (now_ms, state, reason):
            last = Span(now_ms, now_ms, state, reason)
            self.items.append(last)
        self._open = last
        return last


class Timeline:
    """Samples the node at each policy decision and every ``SAMPLE_S``, by the policy's clock.

    The timeline shows when a car was driven, so ``heard_days = 0`` keeps it off the disk.
    """

    def __init__(
        self,
        config: NodeConfig,
        node: Activity,
        controller: PowerController,
        clock: Clock,
        disk: DiskWatch,
    ) -> None:
        self._node, self._controller, self._clock, self._disk = node, controller, clock, disk
        self._path = config.data_dir / TIMELINE_FILE
        self._file: JsonFile[list[Span]] = JsonFile(self._path, [], "It starts anew.", list[Span])
        self._stored = config.heard_days > 0
        self._spans = Spans([])
        self._executed = 0

    def view(self) -> TimelineView:
        """Return the current time and the spans, for JSON."""
        self._sample()
        return {"now_ms": self._clock.wall_ms(), "spans": self._spans.items}

    async def run(self) -> None:
        """Record until cancelled, and save once more then."""
        if not self._node.slots:
            return
        await self._load()
        try:
            while True:
                with trio.move_on_after(SAVE_S):
                    while True:
                        self._sample()
                        with trio.move_on_after(SAMPLE_S):
                            await self._controller.decided.wait()
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    def _sample(self) -> None:
        if not self._node.slots:
            return
        decision, executed = self._controller.decision, self._node.executed
        state: State = "paused"
        if self._disk.reason:
            reason = "disk problem"
        elif decision.action == "pause":
            reason = WORDS[decision.reason.code]
        else:
            state, reason = "computing" if self._node.under_way else "idle", ""
        self._spans.note(self._clock.wall_ms(), state, reason, worked=executed > self._executed)
        self._executed = executed

    async def _load(self) -> None:
        try:
            if self._stored:
                self._spans = Spans(await trio.to_thread.run_sync(self._file.load))
            else:
                await trio.Path(self._path).unlink(missing_ok=True)
        except (P2pfleetError, OSError) as error:
            log.warning("cannot read the timeline: %s", error)

    async def _save(self) -> None:
        self._sample()
        if not self._stored or self._disk.reason:
            return
        try:
            await trio.to_thread.run_sync(self._file.save, list(self._spans.items))
        except P2pfleetError as error:
            log.warning("cannot save the timeline: %s", error)
