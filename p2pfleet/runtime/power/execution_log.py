"""Log the start and the end of each execution on a slowed testnet node.

Frames and the energy ledger do not show an execution that was killed. A scenario reads this log to
measure lost work. Only nodes with ``slow_s`` keep it, since they add few lines a second.
"""

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.core.model.ids import JobId

log = logging.getLogger(__name__)

EXECUTIONS_FILE: Final = "executions.jsonl"


class LoggedExecution(msgspec.Struct, frozen=True):
    """The time for which a sandbox had a unit, in seconds since 1970.

    Attributes:
        finished: Whether it gave an output.
        leaving: Whether the energy policy had ordered the node to leave when it ended.
    """

    job: JobId
    unit: int
    began_s: float
    ended_s: float
    finished: bool
    leaving: bool


class ExecutionLog:
    """Appends a line for each execution that ends. A failed write never stops a unit."""

    def __init__(self, data_dir: Path, is_leaving: Callable[[], bool]) -> None:
        self._file = data_dir / EXECUTIONS_FILE
        self._is_leaving = is_leaving
        self._running: dict[int, tuple[JobId, int, float]] = {}

    def began(self, run: int, job: JobId, unit: int) -> None:
        """Note the start of the execution that has the number ``run``."""
        self._running[run] = job, unit, time.time()

    def ended(self, run: int, finished: bool) -> None:
        """Write its line."""
        line = LoggedExecution(*self._running.pop(run), time.time(), finished, self._is_leaving())
        try:
            with self._file.open("ab") as stream:
                stream.write(msgspec.json.encode(line) + b"\n")
        except OSError as error:
            log.warning("cannot write %s: %s", self._file, error.strerror or error)


def read_executions(data_dir: Path, job: JobId) -> list[LoggedExecution]:
    """Return a node's executions of ``job``, in the order of their ends."""
    file = data_dir / EXECUTIONS_FILE
    lines = file.read_bytes() if file.exists() else b""
    logged = msgspec.json.Decoder(LoggedExecution).decode_lines(lines)
    return [one for one in logged if one.job == job]
