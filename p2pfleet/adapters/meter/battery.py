"""Measure power from a discharging laptop battery (``/sys/class/power_supply``).

On mains power the same files report the charging rate, not the machine's consumption.
"""

from __future__ import annotations

from pathlib import Path

from p2pfleet.adapters.meter.readings import read_number, read_word
from p2pfleet.system import readings

POWER_SUPPLY = Path("/sys/class/power_supply")
_BATTERIES_MAX = 16
_MOST_UW = 10_000_000_000


class BatteryPower:
    """The batteries below ``folder``; each call tells what they gave since the last."""

    def __init__(self, folder: Path = POWER_SUPPLY) -> None:
        self._folder = folder
        self.missing = ""
        """Why it tells nothing, as a sentence; empty if it does."""
        self.on_battery: bool | None = None
        """Whether the machine was fed by its battery at the last look; ``None`` without one."""
        self._before = self._read_uw()

    def take_uj(self, span_s: float) -> int | None:
        """What they gave in the ``span_s`` seconds since the last call; ``None`` if they did not
        give all the time, or do not say how much."""
        before, now = self._before, self._read_uw()
        self._before = now
        if before is None or now is None:
            return None
        return round((before + now) / 2 * span_s)

    def _read_uw(self) -> int | None:
        """Microwatts that all give together now; ``None`` if they do not, or do not say."""
        if not readings.KERNEL_FILES:
            found = readings.battery()
            self.on_battery = None if found is None else found.in_use
            self.missing = "A battery's power is read only on Linux."
            return None
        batteries = self._batteries()
        states = [(read_word(each / "status") or "").lower() for each in batteries]
        self.on_battery = "discharging" in states if batteries else None
        if not self.on_battery:
            self.missing = (
                "This machine is on mains power, which its battery cannot measure."
                if batteries
                else "This machine has no battery."
            )
            return None
        total = 0
        for battery, state in zip(batteries, states, strict=True):
            given = _power_uw(battery) if state == "discharging" else 0
            if given is None:
                self.missing = f"The battery {battery.name} does not report its power."
                return None
            total += given
        self.missing = ""
        return total

    def _batteries(self) -> list[Path]:
        """Those of the machine itself, not of a mouse."""
        try:
            found = sorted(self._folder.glob("BAT*"))[:_BATTERIES_MAX]
        except OSError:
            return []
        return [each for each in found if read_word(each / "scope") != "Device"]


def _power_uw(battery: Path) -> int | None:
    power = read_number(battery / "power_now")
    if power is None:
        current_ua, voltage_uv = (
            read_number(battery / name) for name in ("current_now", "voltage_now")
        )
        if current_ua is None or voltage_uv is None:
            return None
        power = current_ua * voltage_uv // 1_000_000
    # Some drivers count what leaves a battery downwards.
    power = abs(power)
    return power if power <= _MOST_UW else None
