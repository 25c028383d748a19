"""Ask the installation's source for a newer release, once a day, while a page is open."""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Lock, Thread
from typing import Final

from p2pfleet import __version__
from p2pfleet.installation.build import change_between
from p2pfleet.installation.layout import Installation
from p2pfleet.ports.replies.node import Status
from p2pfleet.system.login import start_detached

EVERY_S: Final = 86_400
OFF_VARIABLE: Final = "P2PFLEET_NO_RELEASE_CHECK"
# Nobody asked for this check, so it must not ask for a password or a key.
_NO_PROMPTS: Final = {"GIT_TERMINAL_PROMPT": "0", "GIT_ASKPASS": "", "GCM_INTERACTIVE": "never"}
_SSH: Final = re.compile(r"ssh://|[\w.-]+@")


def is_metered(status: Status | None) -> bool:
    """Return whether the node knows that its connection is paid by the byte."""
    reading = status["readings"].get("is_metered") if status else None
    return bool(reading and reading["value"])


class ReleaseCheck:
    """The newest version that ``upgrade --check`` has found for the installation ``ours``.

    The file ``last_offer`` has that version, and its date is that of the last try. A check
    downloads the program, so the servers of a day share one. ``program`` returns its command.
    """

    def __init__(self, ours: Installation | None, program: Callable[[], list[str]]) -> None:
        self._ours, self._program = ours, program
        self._lock = Lock()

    def newer(self, metered: bool) -> str:
        """Return the version of a newer release, or "". A check that is due runs in a thread."""
        if self._ours is None or os.environ.get(OFF_VARIABLE):
            return ""
        with suppress(OSError), self._lock:
            if not metered and _is_due(self._ours):
                self._ours.last_offer.touch()
                Thread(target=self._check, args=(self._ours,), daemon=True).start()
        with suppress(OSError):
            offered = self._ours.last_offer.read_text("ascii", "ignore")
            if change_between({"version": __version__}, {"version": offered}) == "newer":
                return offered
        return ""

    def _check(self, ours: Installation) -> None:
        with suppress(OSError, ValueError, KeyError):  # Upgrade shows why the source gives nothing
            command = [*self._program(), "upgrade", "--check", "--json"]
            child = start_detached(command, stdout=subprocess.PIPE, env=os.environ | _NO_PROMPTS)
            offered = json.loads(child.communicate()[0])["offered"]
            ours.last_offer.write_text(offered["version"], "ascii")


def _is_due(ours: Installation) -> bool:
    with suppress(FileNotFoundError):
        if abs(time.time() - ours.last_offer.stat().st_mtime) < EVERY_S:
            return False
    return not _SSH.match(ours.source())
