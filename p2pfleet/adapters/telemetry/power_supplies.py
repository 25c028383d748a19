"""Sum up the machine's batteries for the energy policy."""

from pathlib import Path

import msgspec

from p2pfleet.system.batteries import read_batteries


class PowerSupply(msgspec.Struct, frozen=True, kw_only=True):
    """What all batteries together tell; ``None``: not known. ``has_battery`` is without those of
    mice and keyboards. Percent, kWh, W into the batteries."""

    has_battery: bool
    is_on_battery: bool | None
    is_charging: bool | None = None
    state_of_charge_pct: float | None = None
    battery_energy_kwh: float | None = None
    charging_power_w: float | None = None


def read(folder: Path) -> PowerSupply:
    """What the folder tells now. A machine without a battery is not on one."""
    batteries, on_battery = read_batteries(folder)
    if not batteries:
        return PowerSupply(has_battery=False, is_on_battery=False)
    words = {battery.status for battery in batteries}
    charges = [battery.charge_pct for battery in batteries]
    known = [charge for charge in charges if charge is not None]
    charging_uw = _total([one.power_uw for one in batteries if one.status == "Charging"])
    is_charging = None if words & {"Unknown", ""} else "Charging" in words
    return PowerSupply(
        has_battery=True,
        is_on_battery=on_battery,
        is_charging=is_charging,
        # Not knowing their sizes, the mean is a guess: the emptiest is the one to be careful about.
        state_of_charge_pct=min(known) if len(known) == len(charges) else None,
        battery_energy_kwh=_total([one.energy_kwh for one in batteries]),
        charging_power_w=charging_uw / 1e6 if is_charging and charging_uw is not None else None,
    )


def _total(values: list[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known and len(known) == len(values) else None
