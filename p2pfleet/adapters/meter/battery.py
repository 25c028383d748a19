"""Measure power from a discharging laptop battery (``/sys/class/power_supply``).

On mains power the same files report the charging rate, not the machine's consumption.
"""

from pathlib import Path

from p2pfleet.system import readings
from p2pfleet.system.batteries import POWER_SUPPLY, read_batteries


class BatteryPower:
    """The batteries below ``folder``; each call tells what they gave since the last."""

    def __init__(self, folder: Path = POWER_SUPPLY) -> None:
        self._folder = folder
        self.missing = ""
        """Why it tells nothing, as a sentence; empty if it does."""
        self.on_battery: bool | None = None
        """Whether the machine last ran on its battery; ``None`` without one, or if unknown."""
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
        batteries, on_battery = read_batteries(self._folder)
        self.on_battery = on_battery if batteries else None
        giving = [one for one in batteries if one.status == "Discharging"]
        silent = [one for one in giving if one.power_uw is None] if giving else batteries
        if not readings.KERNEL_FILES:
            self.missing = "A battery's power is read only on Linux."
        elif not batteries:
            self.missing = "This machine has no battery."
        elif on_battery is False:
            self.missing = "This machine is on mains power, which its battery cannot measure."
        elif silent:
            self.missing = f"The battery {silent[0].name} does not report its power."
        else:
            self.missing = ""
            return sum(one.power_uw or 0 for one in giving)
        return None
