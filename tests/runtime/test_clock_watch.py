"""Test the detection of changes to the machine's wall clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.core.events import ClockSet
from p2pfleet.runtime.clock import LOOK_EVERY_S, watch_clock

WALL_MS = 1_700_000_000_000


class Crowded:
    """A machine on which so many milliseconds pass between one look at a clock and the next."""

    def __init__(self, pause_ms: int, set_by_ms: int) -> None:
        self._pause_ms = pause_ms
        self._set_by_ms = set_by_ms
        self._now = 0

    def monotonic_ms(self) -> int:
        self._now += self._pause_ms
        return self._now

    def wall_ms(self) -> int:
        self._now += self._pause_ms
        return WALL_MS + self._now + self._set_by_ms


@pytest.mark.parametrize(
    ("pause_ms", "set_by_ms", "told"),
    [(0, 0, 0), (3_000, 0, 0), (0, 60_000, 1), (0, -60_000, 1), (0, 300, 0)],
    ids=["right", "read late", "set forward", "set back", "a little off"],
)
def test_a_clock_that_was_set_is_told_from_one_that_is_read_late(
    pause_ms: int, set_by_ms: int, told: int
) -> None:
    node: Any = SimpleNamespace(wall_offset=WALL_MS, skew=SimpleNamespace(warning=""))
    heard: list[Any] = []

    async def tell(event: Any) -> None:
        await trio.sleep(5)  # the core has much to do
        node.wall_offset = event.offset_ms
        heard.append(event)

    async def main() -> None:
        with trio.move_on_after(4 * LOOK_EVERY_S):
            await watch_clock(node, Crowded(pause_ms, set_by_ms), tell)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert heard == [ClockSet(WALL_MS + set_by_ms)] * told
