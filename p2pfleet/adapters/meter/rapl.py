"""Read the CPU's RAPL energy counters (``/sys/class/powercap/intel-rapl:N``, also on AMD).

Only package domains are summed: they include cores and graphics, and ``psys`` includes them. Most
systems restrict the counters to root, and virtual machines have none.
"""

import re
from pathlib import Path

from p2pfleet.core.rules.energy.metering import rise
from p2pfleet.system import readings
from p2pfleet.system.sysfs import inside, text, whole

POWERCAP = Path("/sys/class/powercap")
_DOMAIN = re.compile(r"intel-rapl:[0-9]{1,4}")


class Rapl:
    """The counters of all packages below ``folder``; each call tells what came since the last."""

    def __init__(self, folder: Path = POWERCAP) -> None:
        self._folder = folder
        self.missing = ""
        """Why it tells nothing, as a sentence; empty if it does."""
        self._before = self._read()

    def take_uj(self) -> int | None:
        """What the packages used since the last call; ``None`` if that is not known."""
        before, now = self._before, self._read()
        self._before = now
        if not now or before.keys() != now.keys():
            return None
        total = 0
        for domain, (counter, wraps_at) in now.items():
            risen = rise(before[domain][0], counter, wraps_at)
            if risen is None:
                return None
            total += risen
        return total

    def _read(self) -> dict[str, tuple[int, int | None]]:
        """By package: its counter, and where that wraps; nothing if one cannot be read, for a sum
        that leaves out a package would be too small."""
        found: dict[str, tuple[int, int | None]] = {}
        if not readings.KERNEL_FILES:
            self.missing = "The CPU energy counter is read only on Linux."
            return found
        for domain in self._packages():
            counter = whole(domain / "energy_uj")
            if counter is None or counter < 0:
                self.missing = (
                    f"The CPU energy counter {domain / 'energy_uj'} cannot be read: most systems "
                    "restrict it to root. An administrator can grant a group access."
                )
                return {}
            found[domain.name] = (counter, whole(domain / "max_energy_range_uj"))
        self.missing = "" if found else "This machine has no CPU energy counter."
        return found

    def _packages(self) -> list[Path]:
        domains = [each for each in inside(self._folder) if _DOMAIN.fullmatch(each.name)]
        return [each for each in domains if text(each / "name").startswith("package")]
