"""Measure the CPU time of one decision of a fully configured energy policy.

    python tests/bench/bench_policy.py [--rounds 15] [--decisions 500] [--json FILE]

The machine is a car with every preference enabled, a window for every day, a day of half-hourly
prices and carbon intensities, and a planned trip. Every sensor has a new reading before each
decision. There are three cases: no limit applies; power is too expensive, so the tariff is
searched; and all limits apply at once. The lower bound is the time to read each sensor once.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.model.energy import (
    KINDS,
    VEHICLE,
    Clock,
    Flag,
    Plan,
    Preferences,
    Reading,
    Sensors,
    Stretch,
    Tariff,
    Window,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.state.energy.policy import Energy
from tests.core.energy_bench import AT_HOME, MONDAY_MS, PARKED

TARGET_US = 100.0
HALF_HOUR_MS = 1_800_000

EVERYTHING = msgspec.structs.replace(
    VEHICLE,
    pause_on_sentry=True,
    run_on_battery=False,
    battery_kwh=60.0,
    max_power_w=50.0,
    full_power_w=60.0,
    cpu_share_pct=90,
    daily_mb=1_000.0,
    metered_daily_mb=100.0,
    power_source="solar-or-cheap",
    max_price_per_kwh=0.25,
    max_carbon_g_per_kwh=300.0,
    run_if_user_active=False,
    max_others_cpu_pct=25.0,
    windows=tuple(
        Window((day,), start, (start + 690) % 1440, share)
        for day in range(7)
        for start, share in ((0, 100), (720, 80))
    ),
)

WELL: dict[str, Any] = {
    **AT_HOME, **PARKED,
    "is_charging": True, "charging_power_w": 7_000.0, "charge_limit_pct": 90.0,
    "battery_energy_kwh": 48.0, "grid_power_w": 200.0, "home_battery_power_w": 0.0,
    "own_power_w": 50.0,
}  # fmt: skip
WRONG: dict[str, Any] = {
    "is_in_park": False, "is_moving": True, "is_awake": False, "is_user_present": True,
    "is_updating": True, "is_cable_connected": False, "is_on_battery": True,
    "state_of_charge_pct": 20.0, "range_km": 30.0, "battery_celsius": 50.0,
    "cabin_celsius": 50.0, "cpu_celsius": 95.0, "outside_celsius": -30.0, "idle_s": 0.0,
    "others_cpu_pct": 90.0, "is_climate_on": True, "is_sentry_on": True, "is_on_wifi": False,
    "is_metered": True,
}  # fmt: skip


def tariff(dear_until: int) -> Tariff:
    """A day by the half hour; power is too dear and too dirty before the stretch ``dear_until``."""

    def day(dear: float, cheap: float) -> tuple[Stretch, ...]:
        starts = [MONDAY_MS + part * HALF_HOUR_MS for part in range(48)]
        return tuple(
            Stretch(start, start + HALF_HOUR_MS, dear if part < dear_until else cheap)
            for part, start in enumerate(starts)
        )

    return Tariff(day(0.4, 0.2), day(500.0, 100.0))


SITUATIONS: dict[str, tuple[dict[str, Any], Tariff]] = {
    "all is well": (WELL, tariff(0)),
    "power is too dear": (WELL, tariff(40)),
    "everything is wrong": (WELL | WRONG, tariff(40)),
}


def spoken(said: dict[str, Any], now: int) -> Sensors:
    heard: dict[str, Any] = {
        name: (Flag if name.startswith("is_") else Reading)(value, Millis(now))
        for name, value in said.items()
    }
    return Sensors(car_alive_at=Millis(now), house_alive_at=Millis(now), **heard)


def decisions_us(
    preferences: Preferences, said: dict[str, Any], prices: Tariff, decisions: int
) -> float:
    """Microseconds a decision, of one round."""
    energy = Energy()
    plan = Plan(MONDAY_MS + 8 * 3_600_000, 150.0)
    moments = [
        (spoken(said, 1_000_000 + 1_000 * step), Clock(Millis(1_000_000 + 1_000 * step), MONDAY_MS))
        for step in range(decisions)
    ]
    began = time.process_time_ns()
    for sensors, clock in moments:
        energy.decide(sensors, preferences, clock, plan=plan, tariff=prices)
    return (time.process_time_ns() - began) / decisions / 1000


def looks_us(decisions: int) -> float:
    """Microseconds to look at each sensor once."""
    sensors = spoken(WELL, 1_000_000)
    began = time.process_time_ns()
    for _ in range(decisions):
        readings = Readings(sensors, 120_000, Millis(1_000_000))
        for name in KINDS:
            readings.number(name)
    return (time.process_time_ns() - began) / decisions / 1000


def main(arguments: argparse.Namespace) -> int:
    decisions = arguments.decisions
    limit = statistics.median(looks_us(decisions) for _ in range(arguments.rounds))
    found = {}
    for name, (said, prices) in SITUATIONS.items():
        rounds = [
            decisions_us(EVERYTHING, said, prices, decisions) for _ in range(arguments.rounds)
        ]
        found[name] = statistics.median(rounds)
        print(
            f"{name:<20} {found[name]:7.1f} us a decision   target {TARGET_US:.0f}"
            f"   limit (look at each sensor once) {limit:.1f}"
            f"   {min(rounds):.1f} to {max(rounds):.1f} over {arguments.rounds} rounds"
        )
    if arguments.json:
        document = {
            "what": "one decision of the energy policy with everything configured, us",
            "machine": f"{platform.machine()}, {os.cpu_count()} CPUs",
            "python": platform.python_version(),
            "load_before": os.getloadavg()[0],
            "target_us": TARGET_US,
            "limit_us": round(limit, 1),
            "results": {name: round(value, 1) for name, value in found.items()},
        }
        Path(arguments.json).write_text(json.dumps(document, indent=1) + "\n", "utf-8")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--decisions", type=int, default=500)
    parser.add_argument("--json")
    sys.exit(main(parser.parse_args()))
