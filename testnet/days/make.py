"""Makes commuter.jsonl: a made-up weekday of a commuter's car, as a node would have recorded it.

    python make.py    write commuter.jsonl beside this file

No car was ever recorded for it. The day is Tuesday, 10 March 2026, in a place whose clocks show
UTC. A car's sensors are told when they change, and once a minute that it lives; the machine tells
all of its own each time. The format is that of docs/volunteering/telemetry.md.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
FIRST_MS = 1_773_100_800_000
MINUTES = 24 * 60
KM_A_PCT = 4.1
KWH_A_PCT = 0.6
CHARGE_LIMIT_PCT = 80.0

PRICES = ((0, 0.22), (6, 0.31), (9, 0.27), (17, 0.42), (20, 0.28), (22, 0.22), (24, 0.22))
CARBON = ((0, 210), (7, 320), (10, 240), (16, 390), (21, 300), (24, 210))

EVENTS: dict[str, dict[str, Any]] = {
    "00:00": {
        "is_in_park": True, "is_ignition_on": False, "is_user_present": False,
        "is_climate_on": False, "is_updating": False, "is_sentry_on": False,
        "is_cable_connected": True, "charge_limit_pct": CHARGE_LIMIT_PCT,
    },
    "05:40": {"is_updating": True},
    "06:10": {"is_updating": False},
    "07:00": {"is_climate_on": True},  # it warms itself up before the drive
    "07:20": {"is_user_present": True, "is_cable_connected": False},
    "07:23": {"is_in_park": False, "is_ignition_on": True},
    "07:58": {"is_in_park": True, "is_ignition_on": False},
    "08:00": {"is_user_present": False, "is_climate_on": False},  # the office has no charger
    "16:45": {"is_user_present": True, "is_climate_on": True},
    "16:48": {"is_in_park": False, "is_ignition_on": True},
    "17:25": {"is_in_park": True, "is_ignition_on": False},
    "17:28": {"is_user_present": False, "is_climate_on": False, "is_cable_connected": True},
}  # fmt: skip
MACHINE = {"is_on_wifi": True, "is_metered": False, "is_on_battery": False}
GAME = (18 * 60 + 30, 19 * 60 + 45)
"""Other programs take most of the processor."""
DRIVES = ((7 * 60 + 23, 7 * 60 + 58), (16 * 60 + 48, 17 * 60 + 25))
CHARGES = ((0, 6 * 60, 4.5), (22 * 60, 24 * 60, 11.0))
"""From, until, and with how many kilowatts, unless the limit is reached."""
SILENCE = (20 * 60 + 45, 21 * 60 + 20)
"""Nothing is heard of the car: whoever listens to it has been restarted."""
DRIVE_KM_A_MINUTE = 0.85
ACTIVITIES = ("is_charging", "is_updating", "is_climate_on", "is_user_present")
AWAKE_MINUTES = 15
"""The car falls asleep this long after its last activity, also while it is plugged in."""


class Car:
    """What changes by the minute."""

    def __init__(self) -> None:
        self.charge_pct = 52.0
        self.battery_celsius = 18.0
        self.cabin_celsius = 14.0

    def sensors(self, minute: int) -> dict[str, Any]:
        """What it says after one more minute."""
        drives = any(begin <= minute < end for begin, end in DRIVES)
        power_kw = 0.0
        for begin, end, kilowatts in CHARGES:
            if begin <= minute < end and self.charge_pct < CHARGE_LIMIT_PCT:
                power_kw = kilowatts
        self.charge_pct += power_kw / 60 / KWH_A_PCT
        self.charge_pct -= DRIVE_KM_A_MINUTE / KM_A_PCT if drives else 0.0
        outside = 4.0 + 8.0 * max(0.0, 1 - abs(minute - 15 * 60) / 480)
        warm = outside + 14 + 2.4 * power_kw + (6.0 if drives else 0.0)
        self.battery_celsius += (warm - self.battery_celsius) / (40 if power_kw > 5 else 120)
        heated = 21.0 if drives or 7 * 60 <= minute < 8 * 60 else outside + 3
        self.cabin_celsius += (heated - self.cabin_celsius) / 15
        return {
            "is_charging": power_kw > 0,
            "charging_power_w": power_kw * 1000,
            "state_of_charge_pct": round(self.charge_pct),
            "battery_energy_kwh": round(self.charge_pct * KWH_A_PCT),
            "range_km": round(self.charge_pct * KM_A_PCT),
            "battery_celsius": round(self.battery_celsius * 2) / 2,
            "cabin_celsius": round(self.cabin_celsius),
            "outside_celsius": round(outside),
        }


def stretches(steps: tuple[tuple[int, float], ...]) -> list[list[float]]:
    hour_ms = 3_600_000
    return [
        [FIRST_MS + begin * hour_ms, FIRST_MS + end * hour_ms, value]
        for (begin, value), (end, _) in itertools.pairwise(steps)
    ]


def lines() -> Iterator[dict[str, Any]]:
    car, told, sleeps_at = Car(), dict[str, Any](), 0
    for minute in range(MINUTES + 1):
        said = car.sensors(minute) | EVENTS.get(f"{minute // 60:02}:{minute % 60:02}", {})
        if any((told | said)[name] for name in ACTIVITIES):
            sleeps_at = minute + 1 + AWAKE_MINUTES
        said["is_awake"] = minute < sleeps_at
        line: dict[str, Any] = {"utc_ms": FIRST_MS + minute * 60_000}
        silent = SILENCE[0] <= minute < SILENCE[1]
        if not silent:
            line |= {name: value for name, value in said.items() if told.get(name) != value}
            told |= said
        line |= MACHINE | {"cpu_celsius": 47 + minute * 7 % 5}
        line["others_cpu_pct"] = 64 if GAME[0] <= minute < GAME[1] else 2
        line["alive"] = ["house"] if silent else ["car", "house"]
        if minute == 0:
            line["tariff"] = {"price": stretches(PRICES), "carbon": stretches(CARBON)}
        yield line


def main() -> None:
    text = "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines())
    (HERE / "commuter.jsonl").write_text(text, encoding="ascii")


if __name__ == "__main__":
    main()
