"""A timeout that is extended while a process is starved of CPU time.

The sandbox runs at the lowest priority, so on a busy machine its server is slow but not broken.
Restarting it would cost more than any request.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

_PROC = Path("/proc")
_NOTHING_S = 0.05


def lacked_processor_s(pid: int) -> float:
    """For how long a process of one thread has been ready to run, and had to wait, since it began;
    0.0 where the kernel does not tell (``/proc/PID/schedstat``, the second figure, in ns)."""
    with suppress(OSError, ValueError, IndexError):
        return int((_PROC / str(pid) / "schedstat").read_text().split()[1]) / 1e9
    return 0.0


async def answers(source: Any, within_s: float, most_s: float, lacked: Callable[[], float]) -> bool:
    """Wait until ``source`` can be read; whether that is so within ``within_s``.

    What was ``lacked`` of the processor meanwhile does not count, up to ``most_s`` in all.
    """
    begun = trio.current_time()
    until, known = begun + within_s, lacked()
    while True:
        with trio.move_on_at(min(until, begun + most_s)):
            await trio.lowlevel.wait_readable(source)
            return True
        more = lacked() - known
        if more < _NOTHING_S or trio.current_time() >= begun + most_s:
            return False
        until, known = trio.current_time() + more, known + more
