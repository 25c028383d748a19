"""Convert sources' units to the sensors' units (``core/model/energy.py``).

The last part of a sensor's name is its unit, and determines which conversions apply.
"""

import re

from p2pfleet.core.model.energy import KINDS

Conversion = tuple[float, float]
"""A scale factor, and an offset that is added afterwards."""

_SAME: Conversion = (1.0, 0.0)

_UNITS: dict[str, dict[str, Conversion]] = {
    "km_per_h": {"km/h": _SAME, "mph": (1.609344, 0.0), "mi/h": (1.609344, 0.0), "m/s": (3.6, 0.0)},
    "g_per_kwh": {
        "g/kWh": _SAME, "gCO2/kWh": _SAME, "gCO2eq/kWh": _SAME, "kg/MWh": _SAME,
        "kg/kWh": (1000.0, 0.0), "lb/MWh": (0.45359237, 0.0), "lbs/MWh": (0.45359237, 0.0),
    },
    "kwh": {
        "kWh": _SAME, "Wh": (0.001, 0.0), "MWh": (1000.0, 0.0), "J": (1 / 3.6e6, 0.0),
        "MJ": (1 / 3.6, 0.0),
    },
    "w": {"W": _SAME, "kW": (1000.0, 0.0), "MW": (1e6, 0.0), "mW": (0.001, 0.0)},
    "pct": {"%": _SAME, "ratio": (100.0, 0.0)},
    "celsius": {
        "°C": _SAME, "C": _SAME, "degC": _SAME, "0.1 °C": (0.1, 0.0), "0.1 degC": (0.1, 0.0),
        "°F": (5 / 9, -160 / 9), "F": (5 / 9, -160 / 9), "K": (1.0, -273.15),
    },
    "km": {"km": _SAME, "m": (0.001, 0.0), "mi": (1.609344, 0.0)},
    "s": {"s": _SAME, "ms": (0.001, 0.0), "min": (60.0, 0.0), "h": (3600.0, 0.0)},
    "mb": {
        "MB": _SAME, "kB": (0.001, 0.0), "B": (1e-6, 0.0), "GB": (1000.0, 0.0),
        "MiB": (1.048576, 0.0), "GiB": (1073.741824, 0.0), "TB": (1e6, 0.0),
    },
}  # fmt: skip
_PRICE = re.compile(r"(?P<money>[^\W\d_]{1,5}|[$€£¥¢])/(?P<energy>kWh|MWh)")
_HUNDREDTHS = frozenset({"ct", "cent", "cents", "¢", "p", "pence", "øre", "öre", "ore"})


def dimension(sensor: str) -> str:
    """The unit in which a sensor is told: ``"w"``, ``"pct"``, ``"price"``...; empty for a flag.

    Raises ValueError if there is no such sensor.
    """
    if sensor not in KINDS:
        raise ValueError(f"there is no sensor {sensor!r}; choose from: {', '.join(sorted(KINDS))}")
    if sensor.startswith("is_"):
        return ""
    if sensor == "price_per_kwh":
        return "price"
    return next(unit for unit in _UNITS if sensor.endswith(f"_{unit}"))


def conversion(sensor: str, unit: str) -> Conversion:
    """How a value in ``unit`` becomes one of the sensor; an empty unit is the sensor's own.

    Raises ValueError with a sentence for people if that is not known.
    """
    kind = dimension(sensor)
    if not unit:
        return _SAME
    if not kind:
        raise ValueError(f"{sensor} is a boolean and has no unit; remove unit = {unit!r}")
    if kind == "price":
        price = _PRICE.fullmatch(unit.replace(" ", ""))
        if price is None:
            raise ValueError(f"{unit!r} is not a price of energy, such as EUR/kWh or ct/kWh")
        part = 0.01 if price["money"].lower() in _HUNDREDTHS else 1.0
        return (part if price["energy"] == "kWh" else part / 1000, 0.0)
    known, unit = _UNITS[kind], unit.replace("₂", "2")
    if unit not in known:
        raise ValueError(
            f"{sensor} does not support the unit {unit!r}; use one of: {', '.join(known)}"
        )
    return known[unit]
