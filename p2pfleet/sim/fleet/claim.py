"""Compare the modelled fleet with the public claim of 100 GW from parked cars.

The claim assumes 100 million vehicles at one kilowatt each. This module computes what that would
require, and what 7.2 million of today's cars provide. It does not rule out future fleets.
"""

import msgspec

from p2pfleet.sim.fleet.assumptions import Assumptions
from p2pfleet.sim.fleet.whole import FleetWeek, from_wire, wear_a_kwh


class Rung(msgspec.Struct, frozen=True):
    """One of a series of ever more permissive fleets, with its mean power in GW."""

    name: str
    what: str
    gigawatts: float


class Needs(msgspec.Struct, frozen=True):
    """What the claimed power, supplied day and night by ``vehicles``, demands of each.

    ``households`` is its mains energy as a multiple of a household's, and ``connection_share`` its
    share of a house connection. ``pack_empty_h`` is how long a full battery lasts unplugged. Cycles
    and wear assume that all energy passes through the battery.
    """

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
    """The claim compared with a fleet.

    It needs ``at_once`` modelled computers running at all times, or ``owners`` joined owners at the
    modelled hours. ``times`` is the claim as a multiple of the fleet's mean power.
    """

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
    """Compare the claim with a fleet's week."""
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
    """Return what the claimed power demands of each of ``vehicles``."""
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
    """Return the mean of a regional figure, weighted by the zones' shares."""
    values = {key: getattr(region, name).value for key, region in assumptions.regions.items()}
    return float(sum(zone.share * values[zone.region] for zone in assumptions.zones))
