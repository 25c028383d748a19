"""Compare the modelled fleet with the public claim of 100 GW from parked cars.

The claim assumes 100 million vehicles at one kilowatt each. This module computes what that would
require, and what 7.2 million of today's cars provide. It does not rule out future fleets.
"""

from __future__ import annotations

import msgspec

from p2pfleet.sim.fleet.assumptions import Assumptions, Region
from p2pfleet.sim.fleet.whole import FleetWeek, from_wire, wear_a_kwh


class Rung(msgspec.Struct, frozen=True):
    """A fleet that allows more than the one before it, and the GW it has on average."""

    name: str
    what: str
    gigawatts: float


class Needs(msgspec.Struct, frozen=True):
    """What so many GW from a number of vehicles at once, day and night, mean for one of them:
    kW at its computer, kWh a day there and from the wire; that as a multiple of what a household
    takes and as a share of what its connection can give; hours until a full pack is empty without
    a cable, and if all of it went through the pack, full cycles and wear a day."""

    vehicles: float
    kilowatts: float
    kwh_a_day: float
    wire_kwh_a_day: float
    households: float
    connection_share: float
    pack_empty_h: float
    cycles_a_day: float
    wear_a_day: float


class Held(msgspec.Struct, frozen=True):
    """The claim against a fleet. ``at_once`` computers like the modelled ones would have to run at
    any time, of ``owners`` who join if they run as long as these; ``times`` is how many times the
    fleet's own mean power the claim is."""

    gigawatts: float
    claimed_kw: float
    claimed_vehicles: float
    fleet_at_claimed_kw_gw: float
    rungs: tuple[Rung, ...]
    times: float | None
    at_once: float | None
    owners: float | None
    whole_fleet: Needs
    computing_only: Needs | None
    a_kilowatt: Needs
    terawatt_hours_a_year: float


def held(assumptions: Assumptions, week: FleetWeek) -> Held:
    """The claim against the week of a fleet."""
    claim, hours, sums = assumptions.claim, week.hours, week.sums
    watts = float(hours.node_w.mean())
    computing = float(hours.computing.mean())
    wanted_w, each_w = claim.gigawatts.value * 1e9, claim.vehicle_kw.value * 1000
    box_w, vehicles = assumptions.computer.compute_w.value, sums.vehicles
    plugged = float(hours.plugged.mean())
    parked = vehicles - float(hours.driving.mean())
    joined = sums.joined / vehicles
    rungs = (
        Rung(
            "as modelled",
            f"{100 * joined:.1f} % of owners join, under the policy's defaults",
            watts / 1e9,
        ),
        Rung(
            "all join",
            "every owner joins, under the same policy",
            watts / 1e9 / joined if joined else 0.0,
        ),
        Rung(
            "all plugged",
            "every owner joins, and every plugged-in car computes all the time: no caps, "
            "no minimum charge, cars kept awake",
            plugged * box_w / 1e9,
        ),
        Rung(
            "all parked",
            "every parked car computes all the time, from its battery if unplugged",
            parked * box_w / 1e9,
        ),
        Rung(
            "a claimed computer each",
            f"every parked car computes all the time with {claim.vehicle_kw.value:g} kW, which no "
            "car has",
            parked * each_w / 1e9,
        ),
    )
    working_w = watts / computing if computing else 0.0
    return Held(
        gigawatts=claim.gigawatts.value,
        claimed_kw=claim.vehicle_kw.value,
        claimed_vehicles=claim.vehicles.value,
        fleet_at_claimed_kw_gw=vehicles * each_w / 1e9,
        rungs=rungs,
        times=wanted_w / watts if watts else None,
        at_once=wanted_w / working_w if working_w else None,
        owners=wanted_w / watts * sums.joined if watts else None,
        whole_fleet=needs(assumptions, vehicles),
        computing_only=needs(assumptions, computing) if computing else None,
        a_kilowatt=needs(assumptions, wanted_w / each_w),
        terawatt_hours_a_year=claim.gigawatts.value * 8.766,
    )


def needs(assumptions: Assumptions, vehicles: float) -> Needs:
    """The claimed power from ``vehicles`` at once."""
    kilowatts = assumptions.claim.gigawatts.value * 1e6 / vehicles
    battery = assumptions.battery
    wire_kw = from_wire(assumptions, kilowatts)
    capacity_kwh = battery.capacity_kwh.value
    household_kwh_a_day = _mean(assumptions, "household_kwh_a_year") / 365.25
    return Needs(
        vehicles=vehicles,
        kilowatts=kilowatts,
        kwh_a_day=24 * kilowatts,
        wire_kwh_a_day=24 * wire_kw,
        households=24 * wire_kw / household_kwh_a_day,
        connection_share=wire_kw / _mean(assumptions, "connection_kw"),
        pack_empty_h=capacity_kwh / kilowatts,
        cycles_a_day=24 * kilowatts / capacity_kwh,
        wear_a_day=24 * kilowatts * wear_a_kwh(assumptions),
    )


def _mean(assumptions: Assumptions, name: str) -> float:
    """Over the fleet's zones."""

    def value(region: Region) -> float:
        return float(getattr(region, name).value)

    return sum(zone.share * value(assumptions.regions[zone.region]) for zone in assumptions.zones)
