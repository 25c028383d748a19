"""Inputs and decisions of the energy policy (``docs/volunteering/policy.md``).

Every reading has a timestamp from the node's monotonic clock. Names follow the Vehicle Signal
Specification (COVESA), in lower case, and end with their unit.

``Preferences`` and ``Tariff`` are validated on construction. Sensor readings are not: the policy
treats an impossible value as missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import Millis

# ---- what is known ---------------------------------------------------------------------------


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """A number, and when it was said; ``None``: the source said that it does not know."""

    value: float | None
    at: Millis


class Flag(msgspec.Struct, frozen=True, array_like=True):
    """The same for what is either so or not."""

    value: bool | None
    at: Millis


class Sensors(msgspec.Struct, frozen=True, kw_only=True):
    """All that was last heard of the car, of the house, and of the machine that computes; ``None``
    was never heard.

    Many sources speak only when something changes. ``car_alive_at`` and ``house_alive_at`` are when
    theirs was last known to be alive: what it had said until then still held at that time.

    ``charging_power_w`` flows into the car's battery; ``grid_power_w`` is drawn from the grid
    (negative: fed into it), ``home_battery_power_w`` from the house's battery (negative: stored).
    ``battery_energy_kwh`` is what the car's battery, or the laptop's, holds now.
    ``is_ignition_on``: somebody could drive off. ``price_per_kwh`` is in the currency of the
    preferences. ``own_power_w`` is what this node draws; ``own_energy_kwh`` and ``own_traffic_mb``
    count what it has used and moved, from any beginning: only differences matter, and a count that
    falls began anew. ``others_cpu_pct`` is the share of the whole processor that is taken by what
    is not this node's; ``idle_s`` how long nobody had touched the machine when it was read.
    ``is_on_wifi``: by wireless LAN or cable, not by a mobile network.
    """

    car_alive_at: Millis | None = None
    is_moving: Flag | None = None
    speed_km_per_h: Reading | None = None
    is_in_park: Flag | None = None
    is_ignition_on: Flag | None = None
    is_awake: Flag | None = None
    is_user_present: Flag | None = None
    is_climate_on: Flag | None = None
    is_updating: Flag | None = None
    is_sentry_on: Flag | None = None
    is_cable_connected: Flag | None = None
    is_charging: Flag | None = None
    charging_power_w: Reading | None = None
    charge_limit_pct: Reading | None = None
    state_of_charge_pct: Reading | None = None
    battery_energy_kwh: Reading | None = None
    range_km: Reading | None = None
    battery_celsius: Reading | None = None
    cabin_celsius: Reading | None = None
    outside_celsius: Reading | None = None

    house_alive_at: Millis | None = None
    grid_power_w: Reading | None = None
    home_battery_power_w: Reading | None = None
    price_per_kwh: Reading | None = None
    carbon_g_per_kwh: Reading | None = None

    cpu_celsius: Reading | None = None
    own_power_w: Reading | None = None
    own_energy_kwh: Reading | None = None
    own_traffic_mb: Reading | None = None
    is_on_battery: Flag | None = None
    is_on_wifi: Flag | None = None
    is_metered: Flag | None = None
    idle_s: Reading | None = None
    others_cpu_pct: Reading | None = None


Source = Literal["car", "house", "machine"]


class Kind(NamedTuple):
    """Whose a sensor is, the least and the most that it can say, and whether the lower or the
    higher of two values is the one to be careful about."""

    source: Source
    least: float
    most: float
    careful: Literal["low", "high"]


KINDS: dict[str, Kind] = {
    "is_moving": Kind("car", 0, 1, "high"),
    "speed_km_per_h": Kind("car", 0, 500, "high"),
    "is_in_park": Kind("car", 0, 1, "low"),
    "is_ignition_on": Kind("car", 0, 1, "high"),
    "is_awake": Kind("car", 0, 1, "low"),
    "is_user_present": Kind("car", 0, 1, "high"),
    "is_climate_on": Kind("car", 0, 1, "high"),
    "is_updating": Kind("car", 0, 1, "high"),
    "is_sentry_on": Kind("car", 0, 1, "high"),
    "is_cable_connected": Kind("car", 0, 1, "low"),
    "is_charging": Kind("car", 0, 1, "low"),
    "charging_power_w": Kind("car", 0, 1_000_000, "low"),
    "charge_limit_pct": Kind("car", 0, 100, "low"),
    "state_of_charge_pct": Kind("car", 0, 100, "low"),
    "battery_energy_kwh": Kind("car", 0, 1_000, "low"),
    "range_km": Kind("car", 0, 3_000, "low"),
    "battery_celsius": Kind("car", -60, 150, "high"),
    "cabin_celsius": Kind("car", -60, 120, "high"),
    "outside_celsius": Kind("car", -70, 70, "low"),
    "grid_power_w": Kind("house", -1_000_000, 1_000_000, "high"),
    "home_battery_power_w": Kind("house", -1_000_000, 1_000_000, "high"),
    "price_per_kwh": Kind("house", -10_000, 10_000, "high"),
    "carbon_g_per_kwh": Kind("house", 0, 5_000, "high"),
    "cpu_celsius": Kind("machine", -60, 150, "high"),
    "own_power_w": Kind("machine", 0, 10_000, "low"),
    "own_energy_kwh": Kind("machine", 0, 1e9, "high"),
    "own_traffic_mb": Kind("machine", 0, 1e12, "high"),
    "is_on_battery": Kind("machine", 0, 1, "high"),
    "is_on_wifi": Kind("machine", 0, 1, "low"),
    "is_metered": Kind("machine", 0, 1, "high"),
    "idle_s": Kind("machine", 0, 1e9, "low"),
    "others_cpu_pct": Kind("machine", 0, 100, "high"),
}
"""Every sensor by its name. On a machine without a car, ``state_of_charge_pct`` and what else tells
of a battery is the machine's own."""


def plausible(name: str, value: float | None) -> bool:
    """Whether the sensor ``name`` can say ``value``: neither NaN nor out of this world."""
    kind = KINDS[name]
    return value is not None and kind.least <= value <= kind.most


def hear(sensors: Sensors, name: str, value: float | bool | None, at: Millis) -> Sensors:
    """``sensors`` after one of them was said to be ``value``, or to be unknown, at a time.

    What is older than what is known changes nothing. Of two values of the same time the one to be
    careful about stays, whichever came first; the most careful is not to know. A value of the wrong
    kind, or one that cannot be, counts as unknown. Raises KeyError if there is no such sensor.
    """
    kind = KINDS[name]
    said: Reading | Flag
    if name.startswith("is_"):
        said = Flag(value if isinstance(value, bool) else None, at)
    else:
        known = not isinstance(value, bool) and plausible(name, value)
        said = Reading(value if known else None, at)
    held = getattr(sensors, name)
    if held is not None:
        if at < held.at or (at == held.at and held.value is None):
            return sensors
        if at == held.at and said.value is not None:
            lower = said.value < held.value
            higher = said.value > held.value
            if lower if kind.careful == "high" else higher:
                return sensors
    changed: dict[str, Any] = {name: said}
    return msgspec.structs.replace(sensors, **changed)


LONG_AGO_MS = 10**9


def recall(sensors: Sensors, name: str, value: float | bool | None, now: Millis) -> Sensors:
    """``sensors`` after a source told at ``now`` what one of them had said at some time before.

    That replaces what was known, which is older still, but is no sign of life. Raises KeyError if
    there is no such sensor.
    """
    held = getattr(sensors, name)
    at = now - LONG_AGO_MS if held is None else min(now, held.at + 1)
    return hear(sensors, name, value, Millis(at))


# ---- what the owner wants --------------------------------------------------------------------

DAY_MINUTES = 24 * 60

EVERY_DAY = (0, 1, 2, 3, 4, 5, 6)


class Window(msgspec.Struct, frozen=True, forbid_unknown_fields=True, cache_hash=True):
    """Hours in which the machine may compute, by local time, and with which share of the processor.

    ``days`` are those on which it begins, Monday 0. It lasts from ``start_minute`` until just
    before ``end_minute`` of the day; an end that is not after the start is one of the next day, so
    that two equal ones mean 24 hours. Where windows overlap, the larger share holds.
    """

    days: Annotated[tuple[Annotated[int, Meta(ge=0, le=6)], ...], Meta(min_length=1)] = EVERY_DAY
    start_minute: Annotated[int, Meta(ge=0, lt=DAY_MINUTES)] = 0
    end_minute: Annotated[int, Meta(ge=0, le=DAY_MINUTES)] = DAY_MINUTES
    share_pct: Annotated[int, Meta(ge=1, le=100)] = 100

    def __post_init__(self) -> None:
        days_right = bool(self.days) and all(0 <= day <= 6 for day in self.days)
        if not days_right:
            raise ValueError("a window needs days from 0 (Monday) to 6 (Sunday)")
        if not (0 <= self.start_minute < DAY_MINUTES and 0 <= self.end_minute <= DAY_MINUTES):
            raise ValueError("a window must start and end at a minute of the day, 0 to 1440")
        if not 1 <= self.share_pct <= 100:
            raise ValueError("a window's share must be 1 to 100 percent")


Windows = tuple[Window, ...]
"""A week of them; none at all: any time is right."""

PowerSource = Literal["any", "cheap", "solar", "solar-or-cheap"]


class Preferences(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the owner of a machine wants. A limit that is ``None``, or a rule that is off, asks for
    nothing, and needs no sensor; the defaults here are all off. Begin with ``VEHICLE`` or ``HOME``
    and change what differs (``msgspec.structs.replace``). See ``docs/volunteering/policy.md``.

    Raises ValueError if a number is out of its bounds, or does not go with another.
    """

    # The drive, and the car's own affairs.
    only_parked: bool = False
    pause_on_drive: bool = False
    never_wake_vehicle: bool = False
    pause_on_user_present: bool = False
    pause_on_climate: bool = False
    pause_on_update: bool = False
    pause_on_sentry: bool = False

    # The battery.
    only_plugged: bool = False
    run_on_battery: bool = True
    min_soc_pct: float | None = None
    resume_soc_pct: float | None = None
    floor_on_mains: bool = True
    battery_kwh: float | None = None
    reserve_range_km: float | None = None
    kwh_per_100_km: float = 15.0

    # Temperatures.
    max_cabin_celsius: float | None = None
    max_battery_celsius: float | None = None
    max_cpu_celsius: float | None = None
    min_outside_celsius: float | None = None

    # Caps.
    daily_kwh_cap: float | None = None
    session_kwh_cap: float | None = None
    max_power_w: float | None = None
    full_power_w: float | None = None
    cpu_share_pct: int = 100
    wifi_only: bool = False
    daily_mb: float | None = None
    metered_daily_mb: float | None = None

    # Where the energy comes from.
    power_source: PowerSource = "any"
    max_price_per_kwh: float | None = None
    max_carbon_g_per_kwh: float | None = None
    solar_enable_w: float = 100.0
    solar_disable_w: float = 50.0
    solar_enable_delay_s: float = 60.0
    solar_disable_delay_s: float = 180.0

    # When it suits.
    windows: Windows = ()
    run_if_user_active: bool = True
    idle_before_running_s: float = 180.0
    max_others_cpu_pct: float | None = None

    # How decisions are made, and what others are told.
    dwell_s: float = 60.0
    stale_after_s: float = 120.0
    share_location: bool = False

    def __post_init__(self) -> None:
        for name, (least, most) in BOUNDS.items():
            value = getattr(self, name)
            if value is not None and not least <= value <= most:
                raise ValueError(f"{name} is {value}; it must be {least:g} to {most:g}")
        if self.resume_soc_pct is not None and (
            self.min_soc_pct is None or self.resume_soc_pct < self.min_soc_pct
        ):
            raise ValueError("resume_soc_pct must be at least min_soc_pct")
        if self.solar_disable_w >= self.solar_enable_w:
            raise ValueError("solar_disable_w must be below solar_enable_w")
        if self.max_power_w is not None and (
            self.full_power_w is None or self.max_power_w < self.full_power_w / 100
        ):
            raise ValueError(
                "max_power_w needs full_power_w (the machine's draw at its full CPU share) "
                "and must be at least 1 % of it"
            )


BOUNDS: dict[str, tuple[float, float]] = {
    "min_soc_pct": (0, 100),
    "resume_soc_pct": (0, 100),
    "battery_kwh": (0.001, 1_000),
    "reserve_range_km": (0, 3_000),
    "kwh_per_100_km": (1, 200),
    "max_cabin_celsius": (-40, 100),
    "max_battery_celsius": (-40, 120),
    "max_cpu_celsius": (0, 120),
    "min_outside_celsius": (-60, 60),
    "daily_kwh_cap": (0.001, 1_000),
    "session_kwh_cap": (0.001, 1_000),
    "max_power_w": (0.1, 10_000),
    "full_power_w": (0.1, 10_000),
    "cpu_share_pct": (1, 100),
    "daily_mb": (1, 1e9),
    "metered_daily_mb": (1, 1e9),
    "max_price_per_kwh": (-10_000, 10_000),
    "max_carbon_g_per_kwh": (0, 5_000),
    "solar_enable_w": (1, 100_000),
    "solar_disable_w": (0, 100_000),
    "solar_enable_delay_s": (0, 86_400),
    "solar_disable_delay_s": (0, 86_400),
    "idle_before_running_s": (0, 86_400),
    "max_others_cpu_pct": (0, 100),
    "dwell_s": (0, 3_600),
    "stale_after_s": (1, 86_400),
}
"""The least and the most that each number of the preferences may be."""


VEHICLE = Preferences(
    only_parked=True,
    pause_on_drive=True,
    never_wake_vehicle=True,
    pause_on_user_present=True,
    pause_on_climate=True,
    pause_on_update=True,
    only_plugged=True,
    min_soc_pct=60,
    resume_soc_pct=65,
    reserve_range_km=80,
    max_cabin_celsius=35,
    max_battery_celsius=40,
    max_cpu_celsius=85,
    min_outside_celsius=-10,
    daily_kwh_cap=1.0,
    session_kwh_cap=0.5,
    wifi_only=True,
    power_source="cheap",
)
"""A computer in or beside a car."""

HOME = Preferences(
    run_on_battery=False,
    min_soc_pct=40,
    resume_soc_pct=50,
    floor_on_mains=False,
    power_source="cheap",
    max_others_cpu_pct=25,
)
"""A laptop or desktop. The floor holds if the owner lets it run on its battery; a machine without
a battery needs to say no more than that it is not on one."""


# ---- what the future may hold ----------------------------------------------------------------


class Stretch(msgspec.Struct, frozen=True, array_like=True):
    """A value from ``start_ms`` until just before ``end_ms``, by the wall clock (UTC)."""

    start_ms: int
    end_ms: int
    value: float


class Tariff(msgspec.Struct, frozen=True):
    """Prices of a kWh, and grams of CO2 for one, as far as they are known: where there is no
    stretch, or its value cannot be, nothing is. Raises ValueError unless stretches are in order
    and apart."""

    price: tuple[Stretch, ...] = ()
    carbon: tuple[Stretch, ...] = ()

    def __post_init__(self) -> None:
        for stretches in (self.price, self.carbon):
            if not _in_order(stretches):
                raise ValueError("a tariff's periods must be in order and must not overlap")


def _in_order(stretches: Sequence[Stretch]) -> bool:
    lasting = all(each.start_ms < each.end_ms for each in stretches)
    return lasting and all(one.end_ms <= other.start_ms for one, other in pairwise(stretches))


class Departure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A trip of every week: the days (Monday 0) and the minute of the day, by local time, at which
    the car leaves, and how far it goes before it can be charged again."""

    minute: Annotated[int, Meta(ge=0, lt=DAY_MINUTES)]
    days: Annotated[tuple[Annotated[int, Meta(ge=0, le=6)], ...], Meta(min_length=1)] = EVERY_DAY
    trip_km: Annotated[float, Meta(ge=0, le=3_000)] = 0.0


class Plan(msgspec.Struct, frozen=True):
    """The next trip: when the car leaves by the wall clock (UTC), and how far it goes before it
    can be charged again."""

    departs_ms: int
    trip_km: float = 0.0


class Order(msgspec.Struct, frozen=True):
    """What the person said last. ``finish``: what runs may end, nothing is begun, then all stops;
    ``pause``: everything stands still; both until ``until_ms`` (wall clock), or until further
    notice. ``auto``: as the preferences say."""

    kind: Literal["auto", "finish", "pause"] = "auto"
    until_ms: int | None = None


class Used(msgspec.Struct, frozen=True):
    """What this node has used: on the local day ``day`` (days since 1970), and since the car was
    last driven or plugged in; and where the counts stood. Worth keeping over a restart.

    ``metered_mb`` is the day's traffic while the network was metered, or nobody knew.
    """

    day: int | None = None
    today_kwh: float = 0.0
    session_kwh: float = 0.0
    today_mb: float = 0.0
    metered_mb: float = 0.0
    energy_count_kwh: float | None = None
    traffic_count_mb: float | None = None


class Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What outlives the node: the last order, and what was used."""

    order: Order = Order()
    used: Used = Used()


class Clock(msgspec.Struct, frozen=True):
    """One moment, by both clocks: ``now`` never jumps, ``utc_ms`` counts from 1970.

    Local time is ``offset_s`` ahead of UTC (behind: negative), and ``next_offset_s`` ahead from
    ``changes_ms`` on (UTC); ``None``: no change lies near.
    """

    now: Millis
    utc_ms: int
    offset_s: int = 0
    changes_ms: int | None = None
    next_offset_s: int = 0


# ---- what is decided -------------------------------------------------------------------------

Action = Literal["run", "throttle", "pause"]

Code = Literal[
    "free", "finishing", "settling",
    "stale", "unheard",
    "driving", "not_parked", "asleep", "user_present", "updating",
    "asked", "finished",
    "unplugged", "on_battery", "battery", "range",
    "cabin_hot", "battery_hot", "cpu_hot", "outside_cold",
    "daily_kwh", "session_kwh", "daily_mb", "metered_mb",
    "price", "carbon", "solar",
    "window", "user_active", "others_cpu", "climate", "sentry", "wifi",
    "cpu_share", "window_share", "max_power", "cabin_warm", "battery_warm", "cpu_warm",
]  # fmt: skip
"""Why something was decided; names are stable, sentences are not."""


class Reason(msgspec.Struct, frozen=True):
    """``value`` is what was measured, ``limit`` what it is held against, ``back`` where it has to
    be again, all in the unit of the sensor. ``preference`` is what asks for it, and what the owner
    can change. ``sensors`` are those that are missing (``stale``, ``unheard``): one of them
    would do."""

    code: Code
    preference: str = ""
    value: float | None = None
    limit: float | None = None
    back: float | None = None
    sensors: tuple[str, ...] = ()


class Way(msgspec.Struct, frozen=True):
    """What ends a pause, besides a change of the reason's preference.

    ``reading``: a sensor is at least, at most or exactly ``value`` (yes is 1, no is 0);
    ``heard``: one of the sensors says something that can be; ``time``: nothing but time;
    ``person``: another order; ``plan``: another plan; ``session``: the car is driven or plugged in
    anew.
    """

    kind: Literal["reading", "heard", "time", "person", "plan", "session"]
    sensors: tuple[str, ...] = ()
    bound: Literal["", "at least", "at most", "is"] = ""
    value: float | None = None


Sure = Literal["", "at", "about", "not before"]
"""How a resume time is meant: not known, by the clock, an estimate, or what is known of several
reasons of which one has no known end."""


class Decision(msgspec.Struct, frozen=True):
    """What the machine does from now on, with how much of the processor (percent; 0 paused), and
    the one reason.

    ``takes_units``: whether new units may be begun. ``resume_ms`` is when it is expected to run
    again (wall clock, UTC), if that is known. ``way`` is what ends a pause, or lifts a throttle;
    ``None`` where nothing holds it back, or only the preference. ``sentence`` says it to people.
    """

    action: Action
    share_pct: int
    reason: Reason
    takes_units: bool
    resume_ms: int | None = None
    sure: Sure = ""
    way: Way | None = None
    sentence: str = ""
