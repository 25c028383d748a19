"""Track whether the disk is full, read-only or failing.

A task that cannot write reports it here and waits. Until writes succeed again, no unit runs and the
owner is shown the reason. Data that a retry could still save is not discarded.
"""

import logging
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from p2pfleet.core.errors import DiskTrouble, P2pfleetError
from p2pfleet.core.events import DiskChanged, DiskMeasured, Event
from p2pfleet.durable_file import MIN_FREE_BYTES

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 3.0
MEASURE_EVERY_S: Final = 10.0
STEP_BYTES: Final = 2**24


async def watch_space(folder: Path, tell: Callable[[Event], Awaitable[None]]) -> None:
    """Tell the core the free space of the file system when it has changed, until cancelled."""
    told = -STEP_BYTES
    while True:
        with suppress(OSError):
            usage = await trio.to_thread.run_sync(shutil.disk_usage, folder)
            if usage.total and abs(usage.free - told) >= STEP_BYTES:  # some network drives say 0
                await tell(DiskMeasured(max(0, (told := usage.free) - MIN_FREE_BYTES)))
        await trio.sleep(MEASURE_EVERY_S)


class DiskWatch:
    """Tracks whether writes succeed. ``reason`` says why not, and is otherwise empty.

    After a failure, ``probe`` runs in a thread every ``every_s`` seconds. It writes something
    small, and raises :class:`P2pfleetError` if it cannot. It is skipped while the driver sets
    ``driver_retries``, because the driver is then retrying a transaction itself.
    """

    def __init__(
        self, probe: Callable[[], None] = lambda: None, every_s: float = LOOK_EVERY_S
    ) -> None:
        self.reason = ""
        self.every_s = every_s
        self.driver_retries = False
        self._probe = probe
        self._trouble = trio.Event()
        self._room = trio.Event()

    def report(self, error: DiskTrouble) -> None:
        """Record a failed write."""
        if not self.reason:
            log.warning("paused: %s", error.reason)
        self.reason = error.reason
        self._trouble.set()

    async def room(self) -> None:
        """Wait until the disk is writable; return at once if no failure is known."""
        if self.reason:
            await self._room.wait()

    async def run(
        self,
        tell: Callable[[Event], Awaitable[None]],
        *,
        task_status: Any = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Tell the core when a failure begins and ends, until cancelled."""
        task_status.started()
        while True:
            await self._trouble.wait()
            await tell(DiskChanged(self.reason))
            while True:
                await trio.sleep(self.every_s)
                if self.driver_retries:
                    continue
                try:
                    await trio.to_thread.run_sync(self._probe)
                except DiskTrouble as error:
                    self.reason = error.reason
                except P2pfleetError as error:
                    self.reason = str(error)
                else:
                    break
            log.warning("the disk is writable again")
            self.reason = ""
            self._trouble = trio.Event()
            self._room.set()
            self._room = trio.Event()
            await tell(DiskChanged(""))
