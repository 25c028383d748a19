"""Load the fleet model's assumptions from TOML, and report all errors at once.

An assumption is a :class:`Figure`: a value, a plausible range and a source. The source is required,
even if it is only "assumption".
"""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from p2pfleet.core.model.energy import VEHICLE, Preferences
from p2pfleet.sim.scenario import ScenarioError, convert_table, read_table

KIND = "fleet"
VEHICLES_MAX = 100_000_000
ZONES_MAX = 24
Text = Annotated[str, Meta(min_length=3, max_length=400)]
Hour = Annotated[int, Meta(ge=0, le=23)]


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One assumption, with ``low`` <= ``value`` <= ``high``; both limits default to the value."""

    value: float
    source: Text
    low: float | None = None
    high: float | None = None

    @property
    def range(self) -> tuple[float, float, float]:
        """Low, value, high."""
        low = self.value if self.low is None else self.low
        return low, self.value, self.value if self.high is None else self.high


class Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The relative frequency of trip starts in each hour of the day."""

    hours: Annotated[tuple[Annotated[float, Meta(ge=0)], ...], Meta(min_length=24, max_length=24)]
    source: Text


class Fleet(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The number of ``vehicles``, and the share of owners who join."""

    vehicles: Annotated[int, Meta(ge=1, le=VEHICLES_MAX)]
    joins_share: Figure


class Zone(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A part of the fleet with one time zone and one region."""

    name: Annotated[str, Meta(min_length=1, max_length=40)]
    region: Annotated[str, Meta(min_length=1, max_length=40)]
    share: Annotated[float, Meta(gt=0, le=1)]
    utc_offset_h: Annotated[float, Meta(ge=-12, le=14)]


class Region(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Charging, tariffs, sun and weather. Prices are in the scenario's currency a kWh; the
    off-peak hours begin at ``offpeak_from_h`` and end before ``offpeak_until_h``, local time."""

    home_charging_share: Figure
    work_charging_share: Figure
    plugs_in_share: Figure
    charger_kw: Figure
    connection_kw: Figure
    household_kwh_a_year: Figure
    tou_share: Figure
    flat_price: Figure
    offpeak_price: Figure
    peak_price: Figure
    carbon_g_per_kwh: Figure
    pv_share: Figure
    pv_kwp: Figure
    sun_share: Figure
    mean_celsius: Figure
    swing_celsius: Figure
    spread_celsius: Figure
    offpeak_from_h: Hour
    offpeak_until_h: Hour


class Driving(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How cars are used. Distances are averages over all days, also those without a trip."""

    daily_km: Figure
    spread: Figure
    speed_km_per_h: Figure
    commuter_share: Figure
    commutes_share: Figure
    other_use_share: Figure
    second_tour_share: Figure
    workday_h: Figure
    visit_h: Figure
    wh_per_km: Figure
    parked_share: Figure
    weekday_starts: Table
    weekend_starts: Table


class Battery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cars' batteries and their cost."""

    capacity_kwh: Figure
    charge_limit_pct: Figure
    topup_band_pct: Figure
    plug_in_below_pct: Figure
    fast_charge_below_pct: Figure
    standby_w: Figure
    charge_efficiency: Figure
    pack_price_per_kwh: Figure
    cycle_life: Figure


class Computer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The power of the computer, and of a car that stays awake for it, in watts."""

    compute_w: Figure
    awake_w: Figure
    kept_awake_share: Figure


class Owners(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Preferences and parking. Owners outside the three power source shares accept any source."""

    cheap_hours_share: Figure
    solar_share: Figure
    solar_or_cheap_share: Figure
    delays_charging_share: Figure
    parks_outdoors_share: Figure
    cabin_heat_celsius: Figure


class Work(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A job's units: the CPU time of one replica on one car, and how many must agree."""

    unit_minutes: Figure
    job_units: Annotated[int, Meta(ge=1, le=10**12)]
    quorum: Annotated[int, Meta(ge=1, le=32)]
    checks_share: Figure
    settle_s: Figure


class Claim(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The public claim: a total power, from a number of vehicles at a power each."""

    gigawatts: Figure
    vehicle_kw: Figure
    vehicles: Figure


class Policy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Overrides of a vehicle's default preferences, ``core.model.energy.VEHICLE``."""

    min_soc_pct: float | None = None
    resume_soc_pct: float | None = None
    reserve_range_km: float | None = None
    max_cabin_celsius: float | None = None
    min_outside_celsius: float | None = None
    daily_kwh_cap: float | None = None
    session_kwh_cap: float | None = None
    never_wake_vehicle: bool | None = None


class Assumptions(msgspec.Struct, frozen=True):
    """The validated inputs of the model."""

    name: str
    about: str
    currency: str
    fleet: Fleet
    zones: tuple[Zone, ...]
    regions: dict[str, Region]
    driving: Driving
    battery: Battery
    computer: Computer
    owners: Owners
    work: Work
    claim: Claim
    preferences: Preferences


SECTIONS: dict[str, type[msgspec.Struct]] = {
    "fleet": Fleet, "driving": Driving, "battery": Battery, "computer": Computer,
    "owners": Owners, "work": Work, "claim": Claim,
}  # fmt: skip

_BOUNDS: dict[str, tuple[float, float]] = {
    "charger_kw": (0.5, 22), "connection_kw": (1, 200), "household_kwh_a_year": (100, 100_000),
    "flat_price": (0, 5), "offpeak_price": (0, 5), "peak_price": (0, 5),
    "carbon_g_per_kwh": (0, 2_000), "pv_kwp": (0.1, 30),
    "mean_celsius": (-30, 40), "swing_celsius": (0, 15), "spread_celsius": (0, 15),
    "daily_km": (1, 200), "spread": (0, 2), "speed_km_per_h": (10, 120), "workday_h": (2, 11),
    "visit_h": (0.25, 8), "wh_per_km": (80, 500), "capacity_kwh": (20, 200),
    "charge_limit_pct": (50, 100), "topup_band_pct": (1, 20), "plug_in_below_pct": (0, 90),
    "fast_charge_below_pct": (10, 50), "standby_w": (0, 100), "charge_efficiency": (0.5, 1),
    "pack_price_per_kwh": (1, 2_000), "cycle_life": (100, 20_000), "compute_w": (16, 4_000),
    "awake_w": (0, 2_000), "cabin_heat_celsius": (0, 40), "unit_minutes": (0.1, 1_440),
    "settle_s": (0, 86_400), "gigawatts": (0.001, 10_000), "vehicle_kw": (0.01, 1_000),
    "vehicles": (1, 1e10),
}  # fmt: skip
"""Limits by name; any other figure is a share. Temperatures must sum to under 128, for int8."""


def is_fleet(path: Path) -> bool:
    """Whether a scenario file is a fleet model, that is, has ``kind = "fleet"``."""
    try:
        return read_table(path).get("kind") == KIND
    except ScenarioError:
        return False


def load_fleet(path: Path) -> Assumptions:
    """Load the assumptions in ``path``. Raises :class:`ScenarioError` with all their errors."""
    return parse_fleet(read_table(path), path.stem, str(path))


def parse_fleet(table: Mapping[str, Any], name: str, what: str = "the scenario") -> Assumptions:
    """Assumptions from a decoded TOML table. Raises :class:`ScenarioError`."""
    known = {"kind", "about", "currency", "zones", "regions", "policy", *SECTIONS}
    mistakes = [f"{key}: unknown key" for key in sorted(set(table) - known)]
    if table.get("kind") != KIND:
        mistakes.append(f'kind: must be "{KIND}"')
    texts = {}
    for key in ("about", "currency"):
        texts[key] = table.get(key, "")
        if not isinstance(texts[key], str) or not 1 <= len(texts[key]) <= 400:
            mistakes.append(f"{key}: must be a string of 1 to 400 characters")
    sections = {key: _struct(kind, table.get(key), key, mistakes) for key, kind in SECTIONS.items()}
    regions = _regions(table.get("regions"), mistakes)
    zones = _zones(table.get("zones"), mistakes)
    policy = _struct(Policy, table.get("policy", {}), "policy", mistakes)
    preferences = VEHICLE
    if policy is not None:
        changes = {k: v for k, v in msgspec.structs.asdict(policy).items() if v is not None}
        try:
            preferences = msgspec.structs.replace(VEHICLE, **changes)
        except ValueError as error:
            mistakes.append(f"policy: {error}")
    for number, zone in enumerate(zones):
        if isinstance(table.get("regions"), dict) and zone.region not in table["regions"]:
            mistakes.append(f"zones[{number}].region: no region is called {zone.region!r}")
        if zone.utc_offset_h * 4 != round(zone.utc_offset_h * 4):
            mistakes.append(f"zones[{number}].utc_offset_h: must be a multiple of 0.25")
    if zones and not math.isclose(sum(zone.share for zone in zones), 1, abs_tol=1e-6):
        mistakes.append("zones: the shares must add up to 1")
    mistakes += _contradictions(sections)
    if mistakes:
        raise ScenarioError(what, mistakes)
    return Assumptions(
        name=name, zones=zones, regions=regions, preferences=preferences, **texts, **sections
    )


def _contradictions(sections: Mapping[str, Any]) -> list[str]:
    mistakes = []
    owners, driving = sections["owners"], sections["driving"]
    if owners is not None:
        kinds = (owners.cheap_hours_share, owners.solar_share, owners.solar_or_cheap_share)
        if sum(kind.range[2] for kind in kinds) > 1:
            mistakes.append(
                "owners: the high values of the power source shares add up to more than 1"
            )
    if driving is not None:
        for name, hours in (("weekday_starts", (5, 10)), ("weekend_starts", (8, 20))):
            if not sum(getattr(driving, name).hours[slice(*hours)]):
                mistakes.append(f"driving.{name}: no car ever leaves in the morning")
    return mistakes


def _regions(tables: Any, mistakes: list[str]) -> dict[str, Region]:
    if not isinstance(tables, dict) or not 1 <= len(tables) <= ZONES_MAX:
        mistakes.append(f"regions: expected 1 to {ZONES_MAX} [regions.NAME] tables")
        return {}
    made = {k: _struct(Region, v, f"regions.{k}", mistakes) for k, v in tables.items()}
    return {key: region for key, region in made.items() if region is not None}


def _zones(tables: Any, mistakes: list[str]) -> tuple[Zone, ...]:
    if not isinstance(tables, list) or not 1 <= len(tables) <= ZONES_MAX:
        mistakes.append(f"zones: expected 1 to {ZONES_MAX} [[zones]] tables")
        return ()
    made = [_struct(Zone, each, f"zones[{n}]", mistakes) for n, each in enumerate(tables)]
    return tuple(zone for zone in made if zone is not None)


def _struct(kind: type[msgspec.Struct], table: Any, where: str, mistakes: list[str]) -> Any:
    return convert_table(kind, table, where, mistakes, _out_of_bounds)


def _out_of_bounds(key: str, figure: object) -> str:
    if not isinstance(figure, Figure):
        return ""
    least, most = _BOUNDS.get(key, (0.0, 1.0))
    low, value, high = figure.range
    if not all(least <= each <= most for each in (low, value, high)):  # NaN is in no bounds
        return f"must be {least:g} to {most:g}"
    if not low <= value <= high:
        return f"{value:g} is not between its low {low:g} and its high {high:g}"
    return ""


# ---- ranges ----------------------------------------------------------------------------------


def figures(assumptions: Assumptions) -> Iterator[tuple[str, Figure]]:
    """Yield every figure with its dotted key, in a fixed order."""
    for section in SECTIONS:
        yield from _figures(section, getattr(assumptions, section))
    for name, region in sorted(assumptions.regions.items()):
        yield from _figures(f"regions.{name}", region)


def _figures(where: str, section: msgspec.Struct) -> Iterator[tuple[str, Figure]]:
    for name in section.__struct_fields__:
        value = getattr(section, name)
        if isinstance(value, Figure):
            yield f"{where}.{name}", value


def with_values(assumptions: Assumptions, values: Mapping[str, float]) -> Assumptions:
    """Replace the values at some dotted keys, widening a range that excludes its new value."""

    def changed(where: str, section: Any) -> Any:
        new = {
            place.rpartition(".")[2]: _moved(figure, values[place])
            for place, figure in _figures(where, section)
            if place in values
        }
        return msgspec.structs.replace(section, **new) if new else section

    sections = {name: changed(name, getattr(assumptions, name)) for name in SECTIONS}
    regions = {k: changed(f"regions.{k}", region) for k, region in assumptions.regions.items()}
    return msgspec.structs.replace(assumptions, regions=regions, **sections)


def _moved(figure: Figure, value: float) -> Figure:
    low, _, high = figure.range
    return Figure(value, figure.source, min(low, value), max(high, value))
