"""Estimate the duration of units and jobs, and the cost of a unit, on a fleet with churn.

Interrupted work restarts. A departure kills it, and a pause is conservatively treated the same way.
Interruptions are a Poisson process whose rate r depends only on the hour. An execution of length u
completes with probability exp(-r u), and one completion takes (exp(r u) - 1) / r on average,
including the failed attempts.
"""

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.sim.fleet.assumptions import Assumptions
from p2pfleet.sim.fleet.cars import generator
from p2pfleet.sim.fleet.whole import FleetWeek, Hours, from_wire, wear_a_kwh

SAMPLES = 20_000
TRIES_MAX = 1_000
RATE_LEAST = 1e-9
WEEKS_MAX = 520
Reals = npt.NDArray[np.float64]


class Durations(msgspec.Struct, frozen=True):
    """How long work takes. The shares are per execution, averaged over the week's work.

    ``unit_*`` is the time from the first lease to settlement, without queueing. ``job_*`` is the
    time of a job that has the whole fleet, over all starting hours; ``None`` means never.
    """

    leaves_share: float
    cut_off_share: float
    executions_a_unit: float
    unit_median_h: float
    unit_95_h: float
    job_units: int
    job_median_h: float | None
    job_worst_h: float | None
    units_a_week: float


class UnitCost(msgspec.Struct, frozen=True):
    """The cost of one settled unit with all its executions; ``wire_wh`` is the mains energy."""

    node_wh: float
    wire_wh: float
    electricity: float
    wear: float
    carbon_g: float

    @property
    def money(self) -> float:
        """Electricity and wear."""
        return self.electricity + self.wear


def spent_h(rate: Reals | float, unit_h: float) -> Reals:
    """Return the mean computer hours per completed execution, at ``rate`` interruptions an hour."""
    rate = np.maximum(rate, RATE_LEAST)
    return np.asarray(np.expm1(np.minimum(rate * unit_h, 50.0)) / rate)


def rates(hours: Hours) -> tuple[Reals, Reals]:
    """Return the departures and all interruptions per computing hour, by hour of the week."""
    at_work = np.maximum(hours.computing, 1e-9)
    leaves = np.where(hours.computing > 0, hours.drive_offs / at_work, 0.0)
    return leaves, np.where(hours.computing > 0, (hours.drive_offs + hours.pauses) / at_work, 0.0)


def durations(assumptions: Assumptions, hours: Hours, seed: int) -> Durations:
    """How long work takes on a fleet with these hours."""
    work = assumptions.work
    unit_h, replicas = work.unit_minutes.value / 60, work.quorum * (1 + work.checks_share.value)
    leaves, cut_off = rates(hours)
    weights = hours.computing / max(hours.computing.sum(), 1e-9)
    each_h = spent_h(cut_off, unit_h)
    # An hour with fewer cars than the quorum settles nothing.
    able = np.where(hours.computing >= work.quorum, hours.work_h, 0.0)
    units_an_hour = able / each_h / replicas
    job = [_job_h(units_an_hour, work.job_units, start) for start in range(len(able))]
    ended = sorted(hour for hour in job if hour is not None)
    settle_h = work.settle_s.value / 3600
    latency_h = _unit_h(float((cut_off * weights).sum()), unit_h, work.quorum, seed) + settle_h
    tail_h = float(np.median(latency_h))
    lost = np.exp(-np.minimum(cut_off * unit_h, 50.0))
    return Durations(
        leaves_share=float((weights * (1 - np.exp(-leaves * unit_h))).sum()),
        cut_off_share=float((weights * (1 - lost)).sum()),
        executions_a_unit=float(replicas * (weights / np.maximum(lost, 1e-12)).sum()),
        unit_median_h=tail_h,
        unit_95_h=float(np.quantile(latency_h, 0.95)),
        job_units=work.job_units,
        job_median_h=ended[len(ended) // 2] + tail_h if ended else None,
        job_worst_h=ended[-1] + tail_h if ended else None,
        units_a_week=float(units_an_hour.sum()),
    )


def _unit_h(rate: float, unit_h: float, quorum: int, seed: int) -> Reals:
    """Sample the time to complete ``quorum`` parallel executions; interrupted ones restart."""
    random = generator(seed, 999)
    total = np.zeros((SAMPLES, quorum))
    open_ = np.ones(total.shape, bool)
    for _ in range(TRIES_MAX):
        until_cut = random.exponential(1 / max(rate, RATE_LEAST), total.shape)
        ends = until_cut >= unit_h
        total += np.where(open_, np.where(ends, unit_h, until_cut), 0.0)
        open_ &= ~ends
        if not open_.any():
            break
    return np.asarray(total.max(axis=1))


def _job_h(units_an_hour: Reals, units: int, start: int) -> float | None:
    """Return the hours to finish ``units`` from the hour ``start``, or ``None`` for never."""
    order = np.roll(units_an_hour, -start)
    a_week = float(order.sum())
    if a_week <= 0 or units > a_week * WEEKS_MAX:
        return None
    weeks, left = divmod(float(units), a_week)
    through = np.cumsum(order)
    hour = int(np.searchsorted(through, left))
    if hour >= len(order):
        return (weeks + 1) * len(order)
    before = float(through[hour - 1]) if hour else 0.0
    return weeks * len(order) + hour + (left - before) / max(float(order[hour]), 1e-12)


def unit_cost(assumptions: Assumptions, week: FleetWeek) -> UnitCost | None:
    """What one unit costs on average; ``None`` if nothing was ever computed."""
    sums, hours, work = week.sums, week.hours, assumptions.work
    if sums.node_wh == 0 or not hours.work_h.sum():
        return None
    _, cut_off = rates(hours)
    unit_h, replicas = work.unit_minutes.value / 60, work.quorum * (1 + work.checks_share.value)
    able = hours.work_h / hours.work_h.sum()
    # Weight each hour's interruption rate by the work that the fleet does in that hour.
    hours_a_unit = replicas / float((able / spent_h(cut_off, unit_h)).sum())
    node_wh = hours_a_unit * sums.node_wh / float(hours.work_h.sum())
    share = node_wh / sums.node_wh
    return UnitCost(
        node_wh=node_wh,
        wire_wh=from_wire(assumptions, node_wh),
        electricity=sums.cost * share,
        wear=sums.pack_wh / 1000 * wear_a_kwh(assumptions) * share,
        carbon_g=sums.carbon_g * share,
    )
