"""The agreement's terms for a car: when it computes, and its battery, range and cost."""

from collections.abc import Iterable

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.model.metering import UJ_A_KWH
from p2pfleet.core.rules.energy.metering import wear


def short_terms(config: NodeConfig, watts: float) -> dict[str, str]:
    """Return the rows of the short screen. ``watts`` is the extra power while computing."""
    energy = config.energy
    floor, reserve = energy.min_soc_pct, energy.reserve_range_km
    charge = "No charge limit." if floor is None else f"Pauses below {floor:g} % charge."
    reach = "Reserves no range." if reserve is None else f"Reserves {reserve:g} km of range."
    cap = energy.daily_kwh_cap
    most = "with no daily cap" if cap is None else f"at most {cap:g} kWh a day"
    gpu = " The GPU comes on top." if config.devices.any_gpu else ""
    return {
        "Car": f"{_when(energy)} Missing data pauses it too.",
        "Battery": f"{charge} {reach} The 12 V battery is not protected.",
        "Cost": f"You pay for about {watts:.0f} W, {most}, {_price(config)}.{gpu}",
    }


def all_terms(config: NodeConfig) -> dict[str, str]:
    """Return the rows of the whole agreement."""
    energy = config.energy
    return {
        "Car": f"{_when(energy)} A rule whose value the car does not report pauses it too, until "
        "you switch that rule off. The node sends the car no commands.",
        "Presence": _presence(energy),
        "Battery": _battery(config),
        "Range": _range(energy),
        "Cost": _cost(config),
    }


def _when(energy: Preferences) -> str:
    states = {
        "parked": energy.only_parked or energy.pause_on_drive,
        "plugged in": energy.only_plugged,
        "awake": energy.never_wake_vehicle,
        "empty": energy.pause_on_user_present,
    }
    needed = _listed(state for state, applies in states.items() if applies)
    text = f"Computes only while the car is {needed}." if needed else ""
    text += "" if states["parked"] else " It also computes while the car is driven."
    text += "" if states["awake"] else " It may keep the car awake, which takes far more power."
    return text.strip()


def _presence(energy: Preferences) -> str:
    text = "A parked car is a full peer, so other peers can tell when it arrives and leaves. "
    if energy.wifi_only:
        return f"{text}On a mobile network the node has no connection to any peer."
    return f"{text}It also stays connected on a mobile network, so they see its address change."


def _battery(config: NodeConfig) -> str:
    energy, floor = config.energy, config.energy.min_soc_pct
    text = "No charge limit is set."
    if floor is not None:
        where = "" if energy.floor_on_mains else " on battery power"
        resume = energy.resume_soc_pct or floor
        text = f"Computing pauses below {floor:g} % charge{where}, and resumes at {resume:g} %."
    limits = {"battery": energy.max_battery_celsius, "cabin": energy.max_cabin_celsius}
    for part, most in limits.items():
        text += (
            f" The {part}'s temperature is not limited."
            if most is None
            else f" It pauses at {most:g} °C in the {part}."
        )
    cost = wear(UJ_A_KWH, config.meter)
    priced = "" if cost is None else f", by about {_money(config, cost)} per kWh"
    return (
        f"{text} Energy from the battery wears it{priced}. No rule protects the 12 V battery, "
        "which a computer that is wired to it can drain."
    )


def _range(energy: Preferences) -> str:
    if energy.reserve_range_km is None:
        return "No range is reserved."
    return (
        f"Computing pauses unless the car will have {energy.reserve_range_km:g} km of range left, "
        "on top of a trip that you have planned."
    )


def _cost(config: NodeConfig) -> str:
    energy = config.energy
    caps = {"a day": energy.daily_kwh_cap, "a stop": energy.session_kwh_cap}
    most = _listed(f"{kwh:g} kWh {span}" for span, kwh in caps.items() if kwh is not None)
    amount = f"at most {most} by the node's meter" if most else "with no cap"
    return f"You pay for the electricity, {amount}, {_price(config)}. Nobody pays you."


def _price(config: NodeConfig) -> str:
    source, most = config.energy.power_source, config.energy.max_price_per_kwh
    if source == "solar":
        return "from solar surplus"
    if source == "any" or most is None:
        return "whatever it costs"
    solar = "from solar surplus or " if source == "solar-or-cheap" else ""
    return f"{solar}at up to {_money(config, most)} per kWh"


def _money(config: NodeConfig, amount: float) -> str:
    return f"{amount:.3g} {config.meter.currency}".strip()


def _listed(parts: Iterable[str]) -> str:
    *first, last = list(parts) or [""]
    return f"{', '.join(first)} and {last}" if first else last
