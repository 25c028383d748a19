"""Inputs and decisions of the energy policy (``docs/volunteering/policy.md``).

Every reading has a timestamp from the node's monotonic clock. Names follow the Vehicle Signal
Specification (COVESA), in lower case, and end with their unit.

``Preferences`` and ``Tariff`` are validated on construction. Sensor readings are not: the policy
treats an impossible value as missing.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import Millis

# ---- sensors ---------------------------------------------------------------------------------


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """A numeric sensor value and its time. ``None``: the source reported it as unknown."""

    value: float | None
    at: Millis


class Flag(msgspec.Struct, frozen=True, array_like=True):
    """A boolean :class:`Reading`."""

    value: bool | None
    at: Millis


class Sensors(msgspec.Struct, frozen=True, kw_only=True):
    """The latest reading of each car, house and machine sensor; ``None`` if it never reported.

    Many sources report only changes, so their readings count as current until their last heartbeat,
    ``car_alive_at`` or ``house_alive_at``.

    - ``charging_power_w`` flows into the car's battery. ``grid_power_w`` and
      ``home_battery_power_w`` are drawn from the grid and the home battery (negative: fed in).
    - ``battery_energy_kwh`` is stored in the car's or laptop's battery now.
    - ``own_*`` measure this node. Energy and traffic are counters; a fall means a reset.
    - ``others_cpu_pct`` is other programs' share of the whole CPU.
    - ``idle_s`` is the time without user input, as of the reading.
    - ``is_on_wifi`` includes wired networks, but not mobile ones.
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
    cpu_critical_celsius: Reading | None = None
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
    """A sensor's source and plausible range, and which of two values is the conservative one."""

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
    "cpu_critical_celsius": Kind("machine", 60, 150, "low"),
    "own_power_w": Kind("machine", 0, 10_000, "low"),
    "own_energy_kwh": Kind("machine", 0, 1e9, "high"),
    "own_traffic_mb": Kind("machine", 0, 1e12, "high"),
    "is_on_battery": Kind("machine", 0, 1, "high"),
    "is_on_wifi": Kind("machine", 0, 1, "low"),
    "is_metered": Kind("machine", 0, 1, "high"),
    "idle_s": Kind("machine", 0, 1e9, "low"),
    "others_cpu_pct": Kind("machine", 0, 100, "high"),
}
"""Every sensor by name. Without a car, the battery sensors describe the machine's own battery."""


def plausible(name: str, value: float | None) -> bool:
    """Whether ``value`` is within the range of the sensor ``name`` (NaN is not)."""
    kind = KINDS[name]
    return value is not None and kind.least <= value <= kind.most


def hear(sensors: Sensors, name: str, value: float | bool | None, at: Millis) -> Sensors:
    """Return ``sensors`` with a new reading. Raises KeyError for an unknown sensor.

    An older reading changes nothing. Of two with the same time the conservative one stays, and
    unknown is the most conservative. An implausible or wrongly typed value counts as unknown.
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
    """Like :func:`hear` for a retained value of unknown age, which replaces but is not fresh."""
    held = getattr(sensors, name)
    at = now - LONG_AGO_MS if held is None else min(now, held.at + 1)
    return hear(sensors, name, value, Millis(at))


# ---- preferences -----------------------------------------------------------------------------

DAY_MINUTES = 24 * 60

EVERY_DAY = (0, 1, 2, 3, 4, 5, 6)


class Window(msgspec.Struct, frozen=True, forbid_unknown_fields=True, cache_hash=True):
    """A weekly period of local time in which the machine may use ``share_pct`` of the CPU.

    It starts on ``days`` (Monday is 0) at ``start_minute`` and ends before ``end_minute``, on the
    next day if that is not later. Where windows overlap, the larger share applies.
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
"""A weekly schedule. An empty one allows any time."""

PowerSource = Literal["any", "cheap", "solar", "solar-or-cheap"]


class Preferences(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The machine owner's energy preferences (``docs/volunteering/policy.md``).

    Every limit is off by default, and then needs no sensor. Start from ``VEHICLE`` or ``HOME``.
    Raises ValueError for a value that is out of bounds or conflicts with another.
    """

    # The state of the car.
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
    run_without_cpu_sensor: bool = False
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

    # The power source.
    power_source: PowerSource = "any"
    max_price_per_kwh: float | None = None
    max_carbon_g_per_kwh: float | None = None
    solar_enable_w: float = 100.0
    solar_disable_w: float = 50.0
    solar_enable_delay_s: float = 60.0
    solar_disable_delay_s: float = 180.0

    # Schedule and other use of the machine.
    windows: Windows = ()
    run_if_user_active: bool = True
    idle_before_running_s: float = 180.0
    max_others_cpu_pct: float | None = None
    pause_for_programs: tuple[str, ...] = ()
    keep_awake: bool = False

    # Debouncing and privacy.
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
"""The allowed range of each numeric preference."""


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
"""A laptop or desktop. The charge floor applies only on battery power, so it needs no battery."""

DEFAULT_HEAT: dict[str, Any] = {"max_cpu_celsius": 85, "run_without_cpu_sensor": True}
"""Added to ``HOME`` for a new volunteer. A stored ``based_on = "home"`` has no heat limit."""


# ---- tariffs, plans and state ----------------------------------------------------------------


class Stretch(msgspec.Struct, frozen=True, array_like=True):
    """A value for the interval [``start_ms``, ``end_ms``) of the wall clock (UTC)."""

    start_ms: int
    end_ms: int
    value: float


class Tariff(msgspec.Struct, frozen=True):
    """Price and grams of CO2 per kWh over time. Gaps and implausible values count as unknown."""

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
    """A weekly trip: its local time, its days (Monday is 0) and the distance to the next charge."""

    minute: Annotated[int, Meta(ge=0, lt=DAY_MINUTES)]
    days: Annotated[tuple[Annotated[int, Meta(ge=0, le=6)], ...], Meta(min_length=1)] = EVERY_DAY
    trip_km: Annotated[float, Meta(ge=0, le=3_000)] = 0.0


class Plan(msgspec.Struct, frozen=True):
    """The next trip: its departure (wall clock, UTC) and the distance to the next charge."""

    departs_ms: int
    trip_km: float = 0.0


class Order(msgspec.Struct, frozen=True):
    """The owner's latest manual command, valid until ``until_ms`` (wall clock) or indefinitely.

    ``finish`` lets running units end and then pauses; ``auto`` follows the preferences.
    """

    kind: Literal["auto", "finish", "pause"] = "auto"
    until_ms: int | None = None


class Used(msgspec.Struct, frozen=True):
    """This node's usage on the local ``day`` (since 1970) and in the parking session. Persisted.

    A session starts when the car is driven or plugged in. ``metered_mb`` is the day's traffic on a
    metered or unknown network. The ``count`` fields are the counters' last values.
    """

    day: int | None = None
    today_kwh: float = 0.0
    session_kwh: float = 0.0
    today_mb: float = 0.0
    metered_mb: float = 0.0
    energy_count_kwh: float | None = None
    traffic_count_mb: float | None = None


class Kept(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The policy state that survives a restart."""

    order: Order = Order()
    used: Used = Used()


class Clock(msgspec.Struct, frozen=True):
    """One instant by the monotonic clock (``now``) and the wall clock (``utc_ms``).

    Local time is UTC plus ``offset_s``, or plus ``next_offset_s`` from ``changes_ms`` (UTC) on.
    """

    now: Millis
    utc_ms: int
    offset_s: int = 0
    changes_ms: int | None = None
    next_offset_s: int = 0


# ---- decisions -------------------------------------------------------------------------------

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
    "program", "window", "user_active", "others_cpu", "climate", "sentry", "wifi",
    "cpu_share", "window_share", "max_power", "cabin_warm", "battery_warm", "cpu_warm",
]  # fmt: skip
"""The reason for a decision. Codes are stable; their sentences are not."""


class Reason(msgspec.Struct, frozen=True):
    """A reason with its measured ``value``, its ``limit`` and its resume threshold ``back``.

    All three are in the sensor's unit. ``preference`` is the setting responsible. For ``stale`` and
    ``unheard``, ``sensors`` are the missing ones, any one of which would suffice. ``program`` is
    the one on the owner's list that runs.
    """

    code: Code
    preference: str = ""
    value: float | None = None
    limit: float | None = None
    back: float | None = None
    sensors: tuple[str, ...] = ()
    program: str = ""


class Way(msgspec.Struct, frozen=True):
    """The condition that ends a pause, other than changing the preference.

    ``reading``: a sensor meets ``bound`` and ``value`` (true is 1); ``heard``: one of the sensors
    reports a plausible value; ``time``: time passes; ``person``: a new order; ``plan``: a new trip
    plan; ``session``: the car is driven or plugged in again; ``program``: that program ends.
    """

    kind: Literal["reading", "heard", "time", "person", "plan", "session", "program"]
    sensors: tuple[str, ...] = ()
    bound: Literal["", "at least", "at most", "is"] = ""
    value: float | None = None


Sure = Literal["", "at", "about", "not before"]
"""How certain a resume time is: unknown, exact, estimated, or a lower bound."""


class Decision(msgspec.Struct, frozen=True):
    """The policy's action, CPU share (0 if paused) and strongest reason.

    ``takes_units`` says whether new units may start. ``resume_ms`` is the expected resume time
    (wall clock, UTC), if known. ``way`` ends the pause or throttle; it is ``None`` if nothing or
    only a preference restricts the machine. ``sentence`` is the text for the user.
    """

    action: Action
    share_pct: int
    reason: Reason
    takes_units: bool
    resume_ms: int | None = None
    sure: Sure = ""
    way: Way | None = None
    sentence: str = ""

    @property
    def expected_ms(self) -> int | None:
        """The resume time to show. A lower bound may never come, unless the owner has set it."""
        is_ordered = self.reason.code in ("asked", "finished")
        return self.resume_ms if is_ordered or self.sure != "not before" else None
