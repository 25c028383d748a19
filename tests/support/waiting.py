"""Wait for a condition that sends no event, in a thread or under trio."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from typing import Any

import trio

PATIENCE_S = 90.0


def wait_until(
    what: str, holds: Callable[[], Any], patience_s: float = PATIENCE_S, pause_s: float = 0.1
) -> Any:
    """Poll ``holds``, and return its first true value. Fail after ``patience_s``."""
    deadline = time.monotonic() + patience_s
    while not (found := holds()):
        assert time.monotonic() < deadline, f"not within {patience_s:.0f} s: {what}"
        time.sleep(pause_s)
    return found


async def until(holds: Callable[[], Any], pause_s: float = 0.01) -> Any:
    """The same under trio, where the caller's cancel scope or the test's timeout ends the wait.

    ``holds`` may be an async function.
    """
    while True:
        found = holds()
        if found := await found if inspect.isawaitable(found) else found:
            return found
        await trio.sleep(pause_s)
