"""Read the CPU's temperature and its critical value from Linux's hwmon and thermal zones.

Only the chosen sensors are read: asking a disk for its temperature can wake it.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from p2pfleet.system import readings
from p2pfleet.system.sysfs import inside, text, whole

_CPU: Final = re.compile(
    r"cpu|core|soc|pkg|package|k\d+temp|zenpower|cluster|tctl|tdie", re.IGNORECASE
)
_OTHER: Final = re.compile(
    r"nvme|drivetemp|gpu|radeon|nouveau|i915|^xe$|wifi|wlan|^ath\d|^mt7|phy|^mlx|^r8169|^en[ops]"
    r"|bat|charger|jc42|spd5118|dimm|ambient",
    re.IGNORECASE,
)
"""Parts whose temperature says nothing about the processor's."""
_PLAUSIBLE: Final = range(-40_000, 127_000)
"""In thousandths of a degree. Inputs without a probe read -128, 127 or 255 degrees."""
_PLAUSIBLE_CRITICAL: Final = range(60_000, 150_001)


class Heat(NamedTuple):
    """The hottest sensor's reading, and the lowest temperature that any sensor calls critical."""

    celsius: float
    critical_celsius: float | None


class _Sensor(NamedTuple):
    chip: str
    label: str
    reading: Path
    critical: Path | None

    @property
    def rank(self) -> int | None:
        """How well it stands for the processor, 0 being the best; ``None`` if not at all."""
        name = f"{self.chip} {self.label}".strip()
        if _OTHER.search(self.chip) or _OTHER.search(self.label):
            return None
        if _CPU.search(name):
            return 1 if self.label == "Tctl" else 0  # Tctl has an offset on some AMD processors
        return 2 if self.chip == "acpitz" else 3


def cpu_heat(sys: Path = Path("/sys")) -> Heat | None:
    """Read the processor's sensors, else the board's; ``None`` without any, as in a VM.

    Windows and macOS document no interface for them that an ordinary user may call.
    """
    if not readings.KERNEL_FILES:
        return None
    sensors = [*_hwmon(sys / "class" / "hwmon"), *_zones(sys / "class" / "thermal")]
    for rank in range(4):
        read = [(whole(one.reading), one) for one in sensors if one.rank == rank]
        working = [(value, one) for value, one in read if value and value in _PLAUSIBLE]
        if working:
            limits = (whole(one.critical) for _, one in working if one.critical is not None)
            known = [limit / 1000 for limit in limits if limit and limit in _PLAUSIBLE_CRITICAL]
            return Heat(max(value for value, _ in working) / 1000, min(known, default=None))
    return None


def _hwmon(folder: Path) -> Iterator[_Sensor]:
    for chip in inside(folder):
        place = chip if (chip / "name").exists() else chip / "device"
        for file in sorted(place.glob("temp*_input")):
            stem = file.name.removesuffix("input")
            label = text(place / f"{stem}label")
            yield _Sensor(text(place / "name"), label, file, place / f"{stem}crit")


def _zones(folder: Path) -> Iterator[_Sensor]:
    for zone in inside(folder):
        if zone.name.startswith("thermal_zone"):
            trips = (one for one in zone.glob("trip_point_*_type") if text(one) == "critical")
            limits = (one.with_name(one.name.replace("_type", "_temp")) for one in trips)
            yield _Sensor(text(zone / "type"), "", zone / "temp", next(limits, None))
