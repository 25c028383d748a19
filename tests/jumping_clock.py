"""A clock that jumps to the next deadline once nothing happens, for code that uses threads."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock


async def _at_once(function: Callable[..., Any], *args: Any, **_: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return function(*args)


def run_jumping(main: Callable[[], Awaitable[None]]) -> None:
    """Run ``main`` on such a clock. What it gives to threads is done at once instead: the clock
    does not wait for threads, and would jump past the work of one that a busy machine slows down.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio.to_thread, "run_sync", _at_once)
        trio.run(main, clock=MockClock(autojump_threshold=0))


def timeless(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test on a clock that jumps to the next deadline; at most three days of it."""

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        async def main() -> None:
            with trio.fail_after(3 * 24 * 3600):
                await test(**fixtures)

        run_jumping(main)

    return run
