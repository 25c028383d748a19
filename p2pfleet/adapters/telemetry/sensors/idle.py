"""Determine how long the machine's user has been idle, without root.

Typing updates a terminal's access time. The node asks its own user's desktop directly. For other
desktops only logind can be asked, to which few report. Keyboard devices are not read.
"""

import os
import re
import shutil
import time
from collections.abc import Mapping
from pathlib import Path

from p2pfleet.adapters.telemetry.sensors.desktop import OwnDesktop
from p2pfleet.core.rules.energy.words import rule_name
from p2pfleet.system.readings import output_of
from p2pfleet.system.sysfs import inside, text

_ASK = ("show-session", "--property=IdleHint", "--property=IdleSinceHint")
ASK_S = 2.0
_TTY = re.compile(r"tty[1-9][0-9]?")
_DESKTOPS = ("x11", "wayland", "mir")

_INSTEAD = (
    f"turn off {rule_name('run_if_user_active')}, and use {rule_name('max_others_cpu_pct')} or "
    f"{rule_name('windows')} instead."
)
SILENT_DESKTOP = f"The desktop reports no idle time; {_INSTEAD}"
OTHERS_DESKTOP = (
    f"Another user's desktop does not tell this node whether it is in use. Run the node as that "
    f"user, or {_INSTEAD}"
)
HIDDEN_CONSOLE = f"A user is logged in at a console that this node cannot inspect; {_INSTEAD}"

Session = dict[str, str]


class IdleTime:
    """Looks at terminals, and asks the desktops that people have in front of them.

    ``dev`` and ``run`` are ``/dev`` and ``/run``; ``loginctl`` is the program (``None``: found).
    """

    def __init__(
        self,
        dev: Path = Path("/dev"),
        run: Path = Path("/run"),
        loginctl: str | None = None,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self._dev, self._run, self._environment = dev, run, environment
        self._loginctl = loginctl or shutil.which("loginctl")
        self._desktop: OwnDesktop | None = None

    def look_s(self, now_s: float) -> tuple[float | None, str]:
        """Seconds, ``now_s`` being the wall clock's; or ``None``, and why not with the remedy."""
        sessions = self._sessions()
        desktops = [one for one in sessions if one.get("TYPE") in _DESKTOPS]
        consoles = [
            one for one in sessions if one not in desktops and _TTY.fullmatch(one.get("TTY", ""))
        ]
        if not all((self._dev / one["TTY"]).exists() for one in consoles):
            return None, HIDDEN_CONSOLE  # as by systemd's PrivateDevices
        # A desktop may have been started from a console, or on a system without logind.
        own = next((one for one in desktops + consoles if _is_own(one)), {})
        has_display = any(map(self._environment.get, ("DISPLAY", "WAYLAND_DISPLAY")))
        own_s = self._own_idle_s(own) if own or has_display else None
        idle = [now_s - self._touched_at(), time.monotonic(), *([] if own_s is None else [own_s])]
        for desktop in desktops:
            if desktop is not own or own_s is None:
                left_at = self._left_at(desktop["ID"])
                if left_at is None:
                    return None, SILENT_DESKTOP if _is_own(desktop) else OTHERS_DESKTOP
                idle.append(now_s - left_at)
        return max(0.0, min(idle)), ""

    def _sessions(self) -> list[Session]:
        """Return the sessions that can get input: not a login screen, nor one in the background."""
        found: list[Session] = []
        for path in inside(self._run / "systemd" / "sessions"):
            if path.suffix:  # logind's pipes
                continue
            session = dict(re.findall(r"(?m)^(\w+)=(.*)$", text(path)), ID=path.name)
            is_in_front = session.get("STATE", "active") == "active"
            if is_in_front and session.get("CLASS") not in ("greeter", "lock-screen"):
                found.append(session)
        return found

    def _own_idle_s(self, session: Session) -> float | None:
        if self._desktop is None:
            runtime = self._environment.get("XDG_RUNTIME_DIR") or f"{self._run}/user/{os.getuid()}"
            self._desktop = OwnDesktop(Path(runtime), self._environment)
        return self._desktop.idle_s(session)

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

    def _left_at(self, session: str) -> float | None:
        """Return when logind saw a desktop left alone: now if it is in use; ``None`` if unknown.

        A desktop that never reports is "not idle" since time 0.
        """
        if self._loginctl is None:
            return None
        answer = output_of(self._loginctl, *_ASK, session, timeout_s=ASK_S)[:4096]
        hints = dict(line.split("=", 1) for line in answer.splitlines() if "=" in line)
        since = hints.get("IdleSinceHint", "")
        if not (since.isdigit() and 0 < int(since) < 2**62):
            return None
        return int(since) / 1e6 if hints.get("IdleHint") == "yes" else time.time()


def _is_own(session: Session) -> bool:
    return session.get("UID") == str(os.getuid())
