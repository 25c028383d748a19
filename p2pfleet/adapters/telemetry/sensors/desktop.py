"""Ask the desktop of the node's own user for the time since the last input, on Linux."""

import json
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from p2pfleet.adapters.telemetry.sensors import x11
from p2pfleet.adapters.telemetry.sensors.wayland import WaylandIdle
from p2pfleet.system.readings import output_of

SEARCH_S = 30.0
"""Seconds between searches for a way to ask, while none works."""
ASK_S = 2.0

_MUTTER = "org.gnome.Mutter.IdleMonitor"
_SAVER = "/ScreenSaver", "org.freedesktop.ScreenSaver", "GetSessionIdleTime"
_GNOME = _MUTTER, "/org/gnome/Mutter/IdleMonitor/Core", _MUTTER, "GetIdletime"
_SYSTEMD = "org.freedesktop.systemd1"
_MANAGER = _SYSTEMD, "/org/freedesktop/systemd1", "org.freedesktop.DBus.Properties", "Get"

Ask = Callable[[], float | None]


class OwnDesktop:
    """Finds a way to ask, and keeps it while it answers.

    ``runtime`` is the user's runtime folder, and ``environment`` the node's.
    """

    def __init__(self, runtime: Path, environment: Mapping[str, str]) -> None:
        self._runtime, self._environment = runtime, environment
        self._ask: Ask | None = None
        self._searched: tuple[object, float] = None, -math.inf

    def idle_s(self, session: Mapping[str, str]) -> float | None:
        """Return the idle time, if the desktop tells it. ``session`` is logind's record, if any."""
        key = session.get("TYPE"), session.get("LEADER")
        is_same = key == self._searched[0]
        if is_same and self._ask is not None:
            if (seconds := self._ask()) is not None:
                return seconds
        elif is_same and time.monotonic() - self._searched[1] < SEARCH_S:
            return None
        self._ask, self._searched = None, (key, time.monotonic())
        for ask in self._ways(session):
            if (seconds := ask()) is not None:
                self._ask = ask
                return seconds
        return None

    def _ways(self, session: Mapping[str, str]) -> Iterator[Ask]:
        yield partial(self._number, _GNOME, 0.001)
        # A service may be older than the login. Desktops tell systemd where their display is.
        found = {"DISPLAY": session.get("DISPLAY", ""), **self._environment, **self._imported()}
        compositor = self._runtime / (found.get("WAYLAND_DISPLAY") or "wayland-0")
        kind = session.get("TYPE")
        if kind == "wayland" or (kind != "x11" and compositor.is_socket()):
            others = sorted(self._runtime.glob("wayland-[0-9]"))
            yield from map(WaylandIdle, dict.fromkeys([compositor, *others]))
        else:
            authority = found.get("XAUTHORITY") or f"{found.get('HOME', '')}/.Xauthority"
            yield partial(x11.idle_s, found["DISPLAY"], Path(authority))
        # KDE answers in milliseconds, and others in seconds. Some only ever answer 0.
        is_kde = self._number(("org.kde.screensaver", *_SAVER), 1) is not None
        scale = 0.001 if is_kde else 1
        saver = partial(self._number, ("org.freedesktop.ScreenSaver", *_SAVER), scale)
        if saver():
            yield saver

    def _number(self, method: tuple[str, ...], scale: float) -> float | None:
        answer = re.fullmatch(r"[ut] ([0-9]{1,20})\n", self._call(*method))
        return None if answer is None else int(answer[1]) * scale

    def _imported(self) -> dict[str, str]:
        """Return the environment of the user's service manager."""
        answer = self._call("--json=short", *_MANAGER, "ss", f"{_SYSTEMD}.Manager", "Environment")
        try:
            return dict(line.split("=", 1) for line in json.loads(answer)["data"][0]["data"])
        except ValueError, LookupError, TypeError, AttributeError:
            return {}

    def _call(self, *words: str) -> str:
        """Call a method on the session bus, without starting any program for it."""
        own = self._runtime / "bus"
        address = self._environment.get("DBUS_SESSION_BUS_ADDRESS", "")
        if not address.startswith("unix:"):
            address = f"unix:path={own}" if own.exists() else ""
        command = "busctl", f"--address={address}", "--auto-start=no", "call", *words
        return output_of(*command, timeout_s=ASK_S) if address else ""
