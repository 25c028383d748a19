"""One machine under the energy policy, for tests: what its sensors say, its owner wants, its clock
shows. Everything is said anew whenever a decision is asked for, unless it was silenced."""

from __future__ import annotations

from typing import Any

import msgspec

from p2pfleet.core.model.energy import (
    HOME,
    VEHICLE,
    Clock,
    Decision,
    Order,
    Plan,
    Preferences,
    Sensors,
    Tariff,
    hear,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.energy.policy import Energy

MONDAY_MS = 1_767_571_200_000
"""2026-01-05 00:00 UTC, a Monday."""

HOUR_S = 3600

PARKED: dict[str, Any] = {
    "is_in_park": True,
    "is_moving": False,
    "speed_km_per_h": 0.0,
    "is_ignition_on": False,
    "is_awake": True,
    "is_user_present": False,
    "is_climate_on": False,
    "is_updating": False,
    "is_sentry_on": False,
    "is_cable_connected": True,
    "is_charging": False,
    "state_of_charge_pct": 80.0,
    "range_km": 300.0,
    "battery_celsius": 20.0,
    "cabin_celsius": 20.0,
    "outside_celsius": 10.0,
    "cpu_celsius": 50.0,
    "own_energy_kwh": 0.0,
    "own_traffic_mb": 0.0,
    "is_on_wifi": True,
    "is_metered": False,
}
"""A parked car with which all is well."""

AT_HOME: dict[str, Any] = {
    "is_on_battery": False,
    "idle_s": 3600.0,
    "others_cpu_pct": 3.0,
    "own_energy_kwh": 0.0,
    "own_traffic_mb": 0.0,
    "cpu_celsius": 50.0,
    "is_on_wifi": True,
    "is_metered": False,
}
"""A desktop that nobody uses."""


class Machine:
    """``said`` is what the sensors say now; what a sensor is not in it is not heard of."""

    def __init__(
        self, preferences: Preferences, said: dict[str, Any], hour: float = 0.0, **prefer: Any
    ) -> None:
        self.preferences = msgspec.structs.replace(preferences, **prefer)
        self.said = dict(said)
        self.sensors = Sensors()
        self.energy = Energy()
        self.now = 1_000_000
        self.utc_ms = MONDAY_MS + round(hour * 3_600_000)
        self.offset_s = 0
        self.change: tuple[int, int] | None = None
        self.plan: Plan | None = None
        self.tariff = Tariff()
        self.order = Order()
        self.units = 0

    @property
    def clock(self) -> Clock:
        changes_ms, next_offset_s = self.change or (None, 0)
        return Clock(Millis(self.now), self.utc_ms, self.offset_s, changes_ms, next_offset_s)

    def decide(self, after_s: float = 0.0, **said: Any) -> Decision:
        """Let time pass in one step, let the sensors speak, and ask."""
        self.now += round(after_s * 1000)
        self.utc_ms += round(after_s * 1000)
        self.said |= said
        for name, value in self.said.items():
            self.sensors = hear(self.sensors, name, value, Millis(self.now))
        return self.energy.decide(
            self.sensors,
            self.preferences,
            self.clock,
            plan=self.plan,
            tariff=self.tariff,
            order=self.order,
            units=self.units,
        )

    def settle(self, for_s: float = 200.0, every_s: float = 10.0, **said: Any) -> Decision:
        """Let time pass in steps of ten seconds, so long that no dwell is left over."""
        decision = self.decide(**said)
        for _ in range(round(for_s / every_s)):
            decision = self.decide(every_s)
        return decision

    def silence(self, *names: str) -> None:
        """From now on these sensors say nothing more."""
        for name in names:
            self.said.pop(name, None)


def car(hour: float = 0.0, **prefer: Any) -> Machine:
    """A parked car, as its owner would like it."""
    return Machine(VEHICLE, PARKED, hour, **prefer)


def desktop(hour: float = 0.0, **prefer: Any) -> Machine:
    return Machine(HOME, AT_HOME, hour, **prefer)


def bare(hour: float = 0.0, said: dict[str, Any] | None = None, **prefer: Any) -> Machine:
    """A machine whose owner asks for nothing but what is named, and whose sensors say as little."""
    return Machine(Preferences(), said or {}, hour, **prefer)
