"""Remember the retries that were removed along with their job.

``job list --json`` also lists retries, so a script that removes each listed id names them too.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.durable_file import replace_file

KEPT: Final = 1_000


class RemovedRetries:
    """The list beside the publisher's ``notes``. Its methods block."""

    def __init__(self, notes: Path) -> None:
        self._file = notes.parent / "removed-retries"

    def among(self, prefixes: Sequence[str]) -> dict[str, str]:
        """Return the ids of those ``prefixes`` that name such a retry."""
        ids, long_enough = self._read(), [one for one in prefixes if len(one) >= 8]
        return {one: job for one in long_enough for job in ids if job.startswith(one.lower())}

    def add(self, jobs: Sequence[str]) -> None:
        """List ``jobs``, if the disk allows. Their removal has succeeded either way."""
        with suppress(OSError):
            replace_file(self._file, "\n".join([*self._read(), *jobs][-KEPT:]).encode())

    def _read(self) -> list[str]:
        with suppress(OSError, ValueError):
            return self._file.read_text("ascii").split()
        return []
