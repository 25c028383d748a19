"""Read the machine's batteries and mains state from Linux's ``class/power_supply``."""

from __future__ import annotations

from pathlib import Path

import msgspec

from p2pfleet.adapters.telemetry.sysfs import inside, text, whole

_MAINS = frozenset({"Mains", "USB", "USB_C", "USB_PD", "USB_DCP", "USB_CDP", "Wireless"})


class PowerSupply(msgspec.Struct, frozen=True, kw_only=True):
    """What all batteries together tell; ``None``: not known. ``has_battery`` is without those of
    mice and keyboards. Percent, kWh, W into the batteries."""

    has_battery: bool
    is_on_battery: bool | None
    is_charging: bool | None = None
    state_of_charge_pct: float | None = None
    battery_energy_kwh: float | None = None
    charging_power_w: float | None = None


class _Battery(msgspec.Struct, frozen=True):
    status: str
    capacity_pct: float | None
    energy_kwh: float | None
    power_w: float | None


def read(folder: Path) -> PowerSupply:
    """What the folder tells now. A machine without a battery is not on one."""
    batteries: list[_Battery] = []
    mains: list[int] = []
    for supply in inside(folder):
        kind = text(supply / "type")
        if kind == "Battery" and text(supply / "scope") != "Device":
            if text(supply / "present") != "0":
                batteries.append(_battery(supply))
        elif kind in _MAINS and (online := whole(supply / "online")) is not None:
            mains.append(online)
    if not batteries:
        return PowerSupply(has_battery=False, is_on_battery=False)
    words = {battery.status for battery in batteries}
    charges = [battery.capacity_pct for battery in batteries]
    known = [charge for charge in charges if charge is not None]
    powers = [one.power_w for one in batteries if one.status == "Charging"]
    is_charging = None if words & {"Unknown", ""} else "Charging" in words
    return PowerSupply(
        has_battery=True,
        is_on_battery=_on_battery(words, mains),
        is_charging=is_charging,
        # Not knowing their sizes, the mean is a guess: the emptiest is the one to be careful about.
        state_of_charge_pct=min(known) if len(known) == len(charges) else None,
        battery_energy_kwh=_total([one.energy_kwh for one in batteries]),
        charging_power_w=_total(powers) if is_charging else None,
    )


def _on_battery(words: set[str], mains: list[int]) -> bool | None:
    if "Discharging" in words:  # also beside a charger too weak for what the machine draws
        return True
    if mains:
        return not any(mains)
    return False if words & {"Charging", "Full", "Not charging"} else None


def _battery(supply: Path) -> _Battery:
    capacity = whole(supply / "capacity")
    energy, power = whole(supply / "energy_now"), whole(supply / "power_now")
    charge, current = whole(supply / "charge_now"), whole(supply / "current_now")
    volts = whole(supply / "voltage_now")
    energy_kwh = None if energy is None else energy / 1e9
    power_w = None if power is None else abs(power) / 1e6
    if energy_kwh is None and charge is not None and volts is not None:
        energy_kwh = charge * volts / 1e15
    if power_w is None and current is not None and volts is not None:
        power_w = abs(current) * volts / 1e12
    percent = None if capacity is None else float(capacity)
    return _Battery(text(supply / "status"), percent, energy_kwh, power_w)


def _total(values: list[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known and len(known) == len(values) else None
