"""Add up, across restarts, for how long a node has kept jobs whose expiry its peers do not confirm.

Such a job ends once the node has run with it for the job's lifetime (``protocol/jobs.md``). Without
this file, lying peers could keep it for ever on a machine that restarts every day.
"""

import logging
from pathlib import Path
from typing import Final

import trio

from p2pfleet.adapters.store.json_file import JsonFile
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.node import Node
from p2pfleet.ports.clock import Clock

log = logging.getLogger(__name__)

SAVE_EVERY_S: Final = 60.0


class OverdueJobs:
    """The milliseconds by job id. A failure to read or write them only keeps a job for longer."""

    def __init__(self, folder: Path) -> None:
        self._file = JsonFile[dict[str, int]](folder / "overdue.json", {}, "", dict[str, int])
        self._saved: dict[str, int] = {}

    def load(self) -> dict[str, int]:
        """Return what earlier processes have counted. Blocks."""
        try:
            self._saved = self._file.load()
        except P2pfleetError as error:
            log.warning("%s", error)
        return self._saved

    async def run(self, node: Node, clock: Clock) -> None:
        """Save the times of a restored node while there are any, until cancelled."""
        while True:
            await trio.sleep(SAVE_EVERY_S)
            overdue = node.overdue_jobs(Millis(clock.monotonic_ms()))
            times = {job.hex(): ms for job, ms in overdue.items()}
            if times != self._saved:
                try:
                    await trio.to_thread.run_sync(self._file.save, times)
                    self._saved = times
                except P2pfleetError as error:
                    log.debug("the times of overdue jobs are not saved: %s", error)
