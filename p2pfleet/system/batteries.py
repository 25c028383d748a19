"""Read the machine's batteries, for both the energy meter and the energy policy."""

from pathlib import Path
from typing import NamedTuple

from p2pfleet.system import readings
from p2pfleet.system.sysfs import inside, text, whole

POWER_SUPPLY = Path("/sys/class/power_supply")
_MAINS = frozenset({"Mains", "USB", "USB_C", "USB_PD", "USB_DCP", "USB_CDP", "Wireless"})
_MOST_UW = 10_000_000_000


class Battery(NamedTuple):
    """One battery, with the kernel's ``status``. ``None`` is a value that it does not report."""

    name: str
    status: str
    charge_pct: float | None
    energy_kwh: float | None = None
    power_uw: int | None = None


def read_batteries(folder: Path) -> tuple[list[Battery], bool | None]:
    """Return the batteries, and whether the machine runs on them; ``None`` if that is unknown.

    On Linux they are in ``folder``, under any name. Those of mice and keyboards do not count, nor
    do empty bays. Other systems report only one battery's charge.
    """
    if not readings.KERNEL_FILES:
        found = readings.battery()
        return ([], False) if found is None else ([Battery("", "", found.charge_pct)], found.in_use)
    batteries: list[Battery] = []
    mains: list[int] = []
    for supply in inside(folder):
        kind = text(supply / "type")
        if kind == "Battery" and text(supply / "scope") != "Device":
            if text(supply / "present") != "0":
                batteries.append(_battery(supply))
        elif kind in _MAINS and (online := whole(supply / "online")) is not None:
            mains.append(online)
    return batteries, bool(batteries) and _on_battery({one.status for one in batteries}, mains)


def _on_battery(words: set[str], mains: list[int]) -> bool | None:
    if "Discharging" in words:  # also beside a charger too weak for what the machine draws
        return True
    if mains:
        return not any(mains)
    return False if words & {"Charging", "Full", "Not charging"} else None


def _battery(supply: Path) -> Battery:
    capacity, voltage_uv = whole(supply / "capacity"), whole(supply / "voltage_now")
    energy_uwh, power_uw = whole(supply / "energy_now"), whole(supply / "power_now")
    if voltage_uv is not None:
        if energy_uwh is None and (charge_uah := whole(supply / "charge_now")) is not None:
            energy_uwh = charge_uah * voltage_uv // 1_000_000
        if power_uw is None and (current_ua := whole(supply / "current_now")) is not None:
            power_uw = current_ua * voltage_uv // 1_000_000
    return Battery(
        supply.name,
        text(supply / "status"),
        None if capacity is None else float(capacity),
        None if energy_uwh is None else energy_uwh / 1e9,
        # Some drivers report a discharge as negative.
        None if power_uw is None or abs(power_uw) > _MOST_UW else abs(power_uw),
    )
