"""Determine how long the machine's user has been idle, without root.

Typing updates a terminal's access time, and desktops report idleness to logind. X, Wayland and
keyboard devices are not queried.
"""

from __future__ import annotations

import re
import shutil
import time
from pathlib import Path

from p2pfleet.system.readings import output_of
from p2pfleet.system.sysfs import inside, text

_ASK = ("show-session", "--property=IdleHint", "--property=IdleSinceHint")
ASK_S = 2.0
_TTY = re.compile(r"tty[1-9][0-9]?")
_DESKTOP = re.compile(r"^TYPE=(x11|wayland|mir)$", re.MULTILINE)
_CONSOLE = re.compile(r"^TTY=(tty[1-9][0-9]?)$", re.MULTILINE)


class IdleTime:
    """Looks at terminals, and asks logind where somebody has a desktop.

    ``dev`` and ``run`` are ``/dev`` and ``/run``; ``loginctl`` is the program (``None``: found).
    """

    def __init__(
        self, dev: Path = Path("/dev"), run: Path = Path("/run"), loginctl: str | None = None
    ) -> None:
        self._dev = dev
        self._run = run
        self._loginctl = loginctl or shutil.which("loginctl")

    def look_s(self, now_s: float) -> tuple[float | None, str]:
        """Seconds, ``now_s`` being the wall clock's; or ``None`` and a sentence on why not."""
        since = [self._touched_at(), time.time() - time.monotonic()]
        sessions = [text(path) for path in inside(self._run / "systemd" / "sessions")]
        desktops = [one for one in sessions if _DESKTOP.search(one)]
        consoles = [_CONSOLE.search(one) for one in sessions if one not in desktops]
        if not all((self._dev / found[1]).exists() for found in consoles if found):
            # As by systemd's PrivateDevices.
            return None, "A user is logged in at a console that this node cannot inspect."
        if desktops:
            left_at = self._left_at()
            if left_at is None:
                return None, "The desktop does not report whether it is in use."
            since.append(left_at)
        return max(0.0, now_s - max(since)), ""

    def _touched_at(self) -> float:
        own = [path for path in inside(self._dev) if _TTY.fullmatch(path.name)]
        terminals = inside(self._dev / "pts") + own
        touched = [0.0]
        for terminal in terminals:
            if terminal.name == "ptmx":
                continue
            try:
                about = terminal.stat()
            except OSError:
                continue
            # Nobody has it open if it was made and never read from.
            touched.append(about.st_atime)
        return max(touched)

    def _left_at(self) -> float | None:
        """When the desktops were left alone: now, if one of them is used; ``None``: not known."""
        if self._loginctl is None:
            return None
        answer = output_of(self._loginctl, *_ASK, timeout_s=ASK_S)[:4096]
        hints = dict(line.split("=", 1) for line in answer.splitlines() if "=" in line)
        if hints.get("IdleHint") == "no":
            return time.time()
        since = hints.get("IdleSinceHint", "")
        known = hints.get("IdleHint") == "yes" and since.isdigit() and 0 < int(since) < 2**62
        return int(since) / 1e6 if known else None
