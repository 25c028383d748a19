"""Time out when no volunteer joins a job."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from p2pfleet.core.errors import ExitCode, P2pfleetError

VOLUNTEER_TIMEOUT_S = 30.0


def is_over(job: Mapping[str, Any]) -> bool:
    """Whether the job will not change any more."""
    return str(job["state"]) != "active"


def done_units(job: Mapping[str, Any]) -> int:
    """Units that need no more work: settled or failed."""
    return int(job["settled"]) + int(job["failed"])


class NoVolunteerTimeout:
    """Fail a job that no volunteer joins within ``timeout_s``; ``None`` waits forever."""

    def __init__(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s
        self._deadline = None if timeout_s is None else time.monotonic() + timeout_s

    def check(self, job: Mapping[str, Any], advice: str) -> None:
        """Look at a job that is not over; once somebody came, nobody is missed any more.

        ``advice`` is what becomes of the job, and how to wait longer. Raises
        :class:`P2pfleetError` (NO_PEERS) when the patience is at its end.
        """
        if job["volunteers"] or done_units(job) or job["certified"]:
            self._deadline = None
        if self._deadline is not None and time.monotonic() >= self._deadline:
            raise P2pfleetError(
                f"no volunteer answered in {self._timeout_s or 0:.0f} s.",
                "Check that volunteers run on this network ('p2pfleet peers' on one of them), "
                "that the bootstrap addresses in its network.toml are correct and reachable, and "
                f"that no firewall blocks them. {advice}",
                ExitCode.NO_PEERS,
            )
