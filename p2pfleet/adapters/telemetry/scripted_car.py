"""A made-up car as a telemetry source, for testnets.

The car follows a script in a file, which ``testnet drive`` and ``testnet park`` rewrite while the
node runs. The node's energy policy hears it like any other source, and keeps its default rules.
Those wait a minute before work resumes, so the policy gets a fast clock, as in a replay.
"""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final, NoReturn

import trio

from p2pfleet.adapters.telemetry.broker import FilePath, SourceSection
from p2pfleet.adapters.telemetry.car_script import (
    WIFI_RANGE_S,
    Place,
    Script,
    load_script,
    minute_of,
    place_at,
)
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.telemetry import Listener, SourceState

TICK_S: Final = 0.1
MINUTE_MS: Final = 60_000
UNHEARD_MAX_MS: Final = 100_000
"""Below the default ``stale_after_s``."""
FULL_PCT: Final = 80.0
LOWEST_PCT: Final = 66.0
"""Above the default ``resume_soc_pct``, so that a car computes soon after any drive."""
PCT_A_MINUTE: Final[dict[Place, float]] = {"parked": 0.3, "driving": -0.2, "away": 0.0}
KM_A_PCT: Final = 4.1


class ScriptedSource(SourceSection, frozen=True, kw_only=True, tag="scripted"):
    """``[[telemetry]]`` with ``kind = "scripted"``: a car's script, and its testnet's file."""

    file: FilePath
    network_file: FilePath = ""


class FastClock:
    """The policy's clock, ``rate`` times as fast as trio's.

    It stands still if the source's next report is overdue. A fraction of a second without a core
    would otherwise make all readings stale.
    """

    def __init__(self, rate: float) -> None:
        self._rate = rate
        self._began_s = trio.current_time()
        self._reported_ms = 0
        self._wall_ahead_ms = time.time_ns() // 10**6

    def _elapsed_ms(self) -> int:
        return int((trio.current_time() - self._began_s) * 1000 * self._rate)

    def monotonic_ms(self) -> int:
        """Return the car's milliseconds since the start."""
        return min(self._elapsed_ms(), self._reported_ms + UNHEARD_MAX_MS)

    def wall_ms(self) -> int:
        """Return the car's time, in milliseconds since 1970."""
        return self._wall_ahead_ms + self.monotonic_ms()

    def skip(self, ms: int) -> None:
        """Let ``ms`` of the car's time pass at once."""
        self._began_s -= ms / 1000 / self._rate

    def unreported_ms(self) -> int:
        """Return the car's time since the last report."""
        return self._elapsed_ms() - self._reported_ms

    def report(self, wall_ms: int | None) -> None:
        """Catch up for a report that follows at once, and set the wall clock if one is given."""
        self._reported_ms = self._elapsed_ms()
        if wall_ms is not None:
            self._wall_ahead_ms = wall_ms - self._reported_ms


class ScriptedCar:
    """A :class:`Telemetry` with its own ``clock``. Raises P2pfleetError for a damaged script."""

    def __init__(self, source: ScriptedSource) -> None:
        self.network_file = Path(source.network_file) if source.network_file else None
        self._file = Path(source.file)
        self._script = load_script(self._file)
        self.rate = self._script.rate
        self.clock = FastClock(self.rate)
        self._place = place_at(self._script, time.time())
        self._charge_pct = FULL_PCT
        self.state = SourceState("scripted car", True, sensors=tuple(sorted(self._readings())))

    async def run(self, listener: Listener) -> NoReturn:
        """Report each minute of the car's time, and at once when it moves, until cancelled."""
        self._report(listener, self._place)
        await trio.sleep(TICK_S)
        self.clock.skip(MINUTE_MS)  # the car stood there before its node started
        while True:
            await trio.sleep(TICK_S)
            with suppress(P2pfleetError):  # on Windows, it cannot be read while it is replaced
                self._script = load_script(self._file)
            place = place_at(self._script, time.time())
            if place != self._place or self.clock.unreported_ms() >= MINUTE_MS:
                self._report(listener, place)

    async def switch_link(self, set_link: Callable[[bool], Awaitable[None]]) -> NoReturn:
        """Take the node's link down while the car is not at home, until cancelled."""
        is_up = True
        while True:
            if is_up != (self._place == "parked"):
                is_up = not is_up
                await trio.sleep(0 if is_up else WIFI_RANGE_S)
                await set_link(is_up)
            await trio.sleep(TICK_S)

    def _report(self, listener: Listener, place: Place) -> None:
        change_pct = PCT_A_MINUTE[self._place] * self.clock.unreported_ms() / MINUTE_MS
        self._charge_pct = min(FULL_PCT, max(LOWEST_PCT, self._charge_pct + change_pct))
        self._place = place
        self.clock.report(_time_of_day_ms(self._script))
        for name, value in self._readings().items():
            listener.say(name, value)

    def _readings(self) -> dict[str, float | bool]:
        at_home, drives = self._place == "parked", self._place == "driving"
        return {
            "is_in_park": not drives,
            "is_moving": drives,
            "is_user_present": drives,
            "is_awake": at_home or drives,
            "is_cable_connected": at_home,
            "is_charging": at_home and self._charge_pct < FULL_PCT,
            "is_on_wifi": at_home,
            "is_climate_on": False,
            "is_updating": False,
            "state_of_charge_pct": round(self._charge_pct),
            "range_km": round(self._charge_pct * KM_A_PCT),
            "battery_celsius": 22,
            "cabin_celsius": 18,
            "outside_celsius": 12,
            "cpu_celsius": 48,
        }


def _time_of_day_ms(script: Script) -> int | None:
    """Return the wall clock of a car that follows a day, so that its node shows the same hours."""
    if script.leaves_minute is None:
        return None
    now_s = time.time()
    first = datetime.fromtimestamp(script.began_s or now_s).astimezone()
    midnight_s = first.replace(hour=0, minute=0, second=0, microsecond=0).timestamp()
    return int(midnight_s * 1000 + minute_of(script, now_s) * MINUTE_MS)
