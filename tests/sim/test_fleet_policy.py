"""The vectorised fleet model makes the same decisions as the real energy policy.

Each car's charge, cable, temperatures, solar surplus and price are read from the model and given to
a real ``Energy`` at the start of each step and three times within it. The node's consumption comes
from the real decisions. The two differ in the dwell time and the solar delays (one to three minutes
after a change), and at caps: the model stops exactly there, the policy at its next decision.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import msgspec
import numpy as np
import pytest

from p2pfleet.core.model.energy import VEHICLE, Clock, Flag, Preferences, Reading, Sensors
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.energy.policy import Energy
from p2pfleet.sim.fleet.calendar import Calendar, calendar
from p2pfleet.sim.fleet.cars import STEPS, Cars
from p2pfleet.sim.fleet.week import Moment, live
from tests.sim.fleets import assumed, crowd

SATURDAY_MS = 1_767_398_400_000
"""2026-01-03 00:00, a Saturday."""
CARS = 80
DAYS = 3
AFTER_S = (0, 60, 180, 540, 900)
"""The seconds within a step at which the real policy decides, and the step's end."""

CHEAP, DEAR, MOST = 0.10, 0.30, 0.20


def prefers(cars: Cars, car: int) -> Preferences:
    changes: dict[str, Any] = {"never_wake_vehicle": not cars.kept_awake[car]}
    if cars.sun_needed[car]:
        changes |= {"power_source": "solar"}
    elif cars.sun_helps[car]:
        changes |= {"power_source": "solar-or-cheap"}
    if cars.dear_stops[car]:
        changes |= {"max_price_per_kwh": MOST}
    return msgspec.structs.replace(VEHICLE, **changes)


class Traced:
    """Records the model's state at each step."""

    def __init__(self) -> None:
        self.moments: list[Moment] = []

    def __call__(self, moment: Moment) -> None:
        if moment.day < DAYS:
            kept = [each.copy() if isinstance(each, np.ndarray) else each for each in moment]
            self.moments.append(Moment(*kept))


def sensors(
    cars: Cars, car: int, moment: Moment, day_of: Calendar, used_kwh: float, now: int
) -> Sensors:
    """Return the sensor readings of one car and its house at that moment."""
    driving, charging = bool(moment.driving[car]), bool(moment.charging[car])
    charge_w = 4.0 * float(cars.charge_wh[car]) if charging else 0.0
    energy = float(moment.energy_wh[car])
    said: dict[str, Any] = {
        "is_in_park": not driving,
        "is_moving": driving,
        "is_user_present": driving,
        "is_awake": driving or charging or bool(cars.kept_awake[car]),
        "is_climate_on": False,
        "is_updating": False,
        "is_cable_connected": bool(moment.plugged[car]),
        "is_charging": charging,
        "charging_power_w": charge_w,
        "state_of_charge_pct": 100 * energy / float(cars.capacity_wh[car]),
        "range_km": max(0.0, energy / float(cars.wh_per_km[car])),
        "battery_celsius": 20.0,
        "cpu_celsius": 50.0,
        "cabin_celsius": float(moment.cabin_celsius[car]),
        "outside_celsius": float(moment.outside_celsius[car]),
        "own_energy_kwh": used_kwh,
        "is_on_wifi": True,
        "price_per_kwh": CHEAP if moment.cheap else DEAR,
    }
    if moment.home[car]:
        sun_w = float(cars.solar_w[moment.day, car]) * float(day_of.sun[moment.step])
        said["grid_power_w"] = day_of.house_w + charge_w - sun_w
    heard: dict[str, Any] = {
        name: (Flag if name.startswith("is_") else Reading)(value, Millis(now))
        for name, value in said.items()
    }
    return Sensors(**heard)


WORLDS = {
    "as it ships": {"computer__kept_awake_share": 0.5},
    "a hot week in the sun": {
        "computer__kept_awake_share": 0.7,
        "regions__us__mean_celsius": 24.0,
        "regions__us__pv_share": 0.7,
        "owners__solar_share": 0.3,
        "owners__solar_or_cheap_share": 0.4,
        "regions__us__tou_share": 0.8,
    },
    "a cold one, with empty batteries": {
        "computer__kept_awake_share": 0.7,
        "regions__us__mean_celsius": -6.0,
        "driving__daily_km": 90.0,
        "regions__us__plugs_in_share": 0.3,
        "computer__compute_w": 240.0,
    },
}


@pytest.mark.long
@pytest.mark.parametrize("world", WORLDS)
def test_the_model_computes_when_the_real_policy_allows_it(world: str) -> None:
    assumptions = assumed(fleet__joins_share=1.0, **WORLDS[world])
    cars = crowd(assumptions, CARS)
    day_of = calendar(assumptions, assumptions.regions["us"])
    traced = Traced()
    live(cars, day_of, assumptions.preferences, watch=traced)
    assert len(traced.moments) == DAYS * STEPS

    alike = steps = 0
    real_wh = real_h = model_wh = model_h = 0.0
    for car in range(CARS):
        policy, preferences, used_wh = Energy(), prefers(cars, car), 0.0
        full_w, awake_w = 4.0 * float(cars.full_wh[car]), 4.0 * float(cars.awake_wh[car])
        for number, moment in enumerate(traced.moments):
            ran_s = 0
            # Without a cable nothing else matters.
            asked = AFTER_S if moment.plugged[car] else (0, 900)
            for at_s, until_s in pairwise(asked):
                passed_ms = number * 900_000 + at_s * 1000
                now = 1_000_000 + passed_ms
                heard = sensors(cars, car, moment, day_of, used_wh / 1000, now)
                clock = Clock(Millis(now), SATURDAY_MS + passed_ms)
                decision = policy.decide(heard, preferences, clock)
                if decision.action == "pause":
                    continue
                ran_s += until_s - at_s
                watts = full_w * decision.share_pct / 100
                watts += 0.0 if moment.charging[car] else awake_w
                used_wh += watts * (until_s - at_s) / 3600
            runs = bool(moment.runs[car])
            steps += 1
            # A step that a cap cuts short runs in both, if for less than half of it.
            alike += ran_s > 0 if runs else ran_s < 450
            real_h += ran_s / 3600
            model_h += runs / 4
            model_wh += float(moment.node_wh[car])
        real_wh += used_wh
    assert model_h > 50, "the world gives both of them something to do"
    assert alike / steps > 0.998
    assert model_wh == pytest.approx(real_wh, rel=0.05)
    assert model_h == pytest.approx(real_h, rel=0.08)
