"""Simulate a week of many cars under the energy policy, in 15-minute steps of local time.

This is a vectorised form of the relevant rules of ``core.rules.energy``. ``testnet/fleet.md`` lists
the differences, and ``tests/sim/test_fleet_policy.py`` measures them. Each step handles departures,
arrivals and plugging in, the policy, and then energy.
"""

from collections.abc import Callable
from math import floor
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.rules.energy.limits import HEAT_BAND_CELSIUS
from p2pfleet.core.rules.energy.policy import WARM_STEPS
from p2pfleet.sim.fleet.calendar import Calendar
from p2pfleet.sim.fleet.cars import (
    DAYS,
    NEVER,
    STEPS,
    WARM_UP_DAYS,
    Bits,
    Bytes,
    Cars,
    Whole,
)

FAST_CHARGED = 0.8
"""The share of its capacity that a car holds after fast charging on a trip."""

WORK = 240
"""The work of one step at full load; every processor share divides it evenly."""

WEEK_STEPS = (DAYS - WARM_UP_DAYS) * STEPS
Sums = npt.NDArray[np.int64]


class Week(msgspec.Struct):
    """The totals of a simulated week.

    ``Sums`` have a row per group of cars and a column per step, from Monday 0:00 local time.
    ``car_*`` are per car over that week; the integers cover all nine days.
    """

    driving: Sums
    plugged: Sums
    computing: Sums
    node_wh: Sums
    work: Sums
    drive_offs: Sums
    pauses: Sums
    car_node_wh: Whole
    car_cheap_wh: Whole
    car_sunny_wh: Whole
    car_pack_wh: Whole
    charged_wh: int = 0
    fast_charged_wh: int = 0
    driven_wh: int = 0
    standby_wh: int = 0
    packs_wh: int = 0


class Moment(NamedTuple):
    """The joined cars in one step, before energy is moved. The model reuses these arrays."""

    day: int
    step: int
    energy_wh: Whole
    driving: Bits
    plugged: Bits
    home: Bits
    charging: Bits
    runs: Bits
    node_wh: Whole
    sunny: Bits
    cheap: bool
    outside_celsius: Bytes
    cabin_celsius: Bytes


Watch = Callable[[Moment], None]


def live(
    cars: Cars,
    day_of: Calendar,
    preferences: Preferences,
    groups: int = 1,
    watch: Watch | None = None,
) -> Week:
    """Simulate nine days of ``cars``, with separate sums for ``groups`` of equal size.

    ``cars.energy_wh`` and ``cars.plugged`` are left at their final values. All sums are integers.
    """
    return _Run(cars, day_of, preferences, groups).live(watch)


class Mine(NamedTuple):
    """The arrays of :class:`Cars` that the policy reads, for the joined cars only."""

    awake_wh: Whole
    full_wh: Whole
    day_cap_wh: Whole
    stay_cap_wh: Whole
    floor_wh: Whole
    resume_wh: Whole
    energy_wh: Whole
    plugged: Bits
    kept_awake: Bits
    dear_stops: Bits
    sun_helps: Bits
    sun_needed: Bits
    outdoors: Bits


class _Run:
    """One simulation. The policy applies to the first ``few`` cars; buffers are allocated once."""

    def __init__(self, cars: Cars, day_of: Calendar, preferences: Preferences, groups: int) -> None:
        count, few = len(cars), cars.joining
        assert groups >= 1
        assert count % groups == 0
        assert groups == 1 or few == count, "groups stay apart only where all cars join"
        self.cars, self.day_of, self.groups, self.count, self.few = (
            cars, day_of, groups, count, few
        )  # fmt: skip
        self.hot = preferences.max_cabin_celsius
        self.cold = preferences.min_outside_celsius
        self.solar_w = day_of.house_w + preferences.solar_enable_w
        self.driving = np.zeros(count, bool)
        self.home = np.ones(count, bool)
        self.charging = np.zeros(count, bool)
        self.bits = np.zeros(count, bool)
        self.charges = np.zeros(count, np.int32)
        self.whole = np.zeros(count, np.int32)
        self.low, self.too_hot, self.too_cold, self.sunny = np.zeros((4, few), bool)
        self.ran, self.runs, self.some, self.more = np.zeros((4, few), bool)
        self.mine = Mine(*(getattr(cars, name)[:few] for name in Mine._fields))
        self.stay_wh = self.mine.stay_cap_wh.copy()
        self.day_wh = self.mine.day_cap_wh.copy()
        self.node_wh = np.zeros(few, np.int32)
        self.wants = np.zeros(few, np.int32)
        self.left = np.zeros(few, np.int32)
        self.no_panels = not cars.solar_w[:, :few].any()
        self.cabin = np.zeros(few, np.int8)
        self.outside = np.zeros(few, np.int8)
        self.share = np.zeros(few, np.int8)
        sums: dict[str, Any] = {
            name: np.zeros((groups, WEEK_STEPS), np.int64)
            for name in (
                "driving", "plugged", "computing", "node_wh", "work", "drive_offs", "pauses"
            )
        }  # fmt: skip
        each: dict[str, Any] = {
            f"car_{name}_wh": np.zeros(few, np.int32) for name in ("node", "cheap", "sunny", "pack")
        }
        self.week = Week(**sums, **each)

    def live(self, watch: Watch | None) -> Week:
        cars, week, few = self.cars, self.week, self.few
        for day in range(DAYS):
            cars.energy_wh -= cars.standby_wh
            week.standby_wh += int(cars.standby_wh.sum(dtype=np.int64))
            np.copyto(self.day_wh, self.mine.day_cap_wh)
            leaves, arrives = _by_step(cars.leaves[day]), _by_step(cars.arrives[day])
            anomalies = cars.anomaly_celsius[day][:few]
            span = int(anomalies.min(initial=127)), int(anomalies.max(initial=-128))
            for step in range(STEPS):
                self._step(day, step, leaves[step], arrives[step], span, watch)
        return week

    def _step(
        self,
        day: int,
        step: int,
        leaving: npt.NDArray[np.int64],
        arriving: npt.NDArray[np.int64],
        span: tuple[int, int],
        watch: Watch | None,
    ) -> None:
        column = (day - WARM_UP_DAYS) * STEPS + step
        if len(leaving):
            self._leave(leaving % self.count, column)
        if len(arriving):
            self._arrive(day, arriving)
        self._charge_or_not(step)
        self._decide(day, step)
        full_wh, full = self._temperatures(day, step, span, watch is not None)
        cars, node_wh, left, week = self.cars, self.node_wh, self.left, self.week
        charges = self.charges[: self.few]

        # The node uses at most what the caps leave, and nothing if it does not run.
        np.minimum(self.day_wh, self.stay_wh, out=left)
        np.greater(left, 0, out=self.some)
        self.runs &= self.some
        np.bitwise_not(charges, out=node_wh)
        node_wh &= self.mine.awake_wh
        node_wh += full_wh
        np.copyto(self.wants, node_wh)
        np.minimum(node_wh, left, out=node_wh)
        np.copyto(left, self.runs)
        np.negative(left, out=left)
        node_wh &= left
        if watch is not None:
            watch(self._moment(day, step))
        if column >= 0:
            self._count(column, step, full)
        self.ran, self.runs = self.runs, self.ran
        self.day_wh -= node_wh
        self.stay_wh -= node_wh

        # It draws from the mains while the car charges, otherwise from the battery.
        pack = np.bitwise_not(charges, out=left)
        pack &= node_wh
        cars.energy_wh[: self.few] -= pack
        week.packs_wh += int(pack.sum(dtype=np.int32))
        if column >= 0:
            week.car_pack_wh += pack
        room = np.subtract(cars.limit_wh, cars.energy_wh, out=self.whole)
        np.minimum(room, cars.charge_wh, out=room)
        room &= self.charges
        cars.energy_wh += room
        week.charged_wh += int(room.sum(dtype=np.int32))

    # ---- trips -------------------------------------------------------------------------------

    def _leave(self, who: npt.NDArray[np.int64], column: int) -> None:
        self.driving[who] = True
        self.cars.plugged[who] = False
        self.home[who] = False
        who = who[who < self.few]
        self.stay_wh[who] = self.mine.stay_cap_wh[who]
        if column >= 0:
            driven_off = who[self.ran[who]]
            if self.groups == 1:
                self.week.drive_offs[0, column] += len(driven_off)
            else:
                group = driven_off // (self.count // self.groups)
                self.week.drive_offs[:, column] += np.bincount(group, minlength=self.groups)
        self.ran[who] = False

    def _arrive(self, day: int, legs: npt.NDArray[np.int64]) -> None:
        cars, week = self.cars, self.week
        row, who = np.divmod(legs, self.count)
        self.driving[who] = False
        trip_wh = cars.trip_wh[day].ravel()[(row >> 1) * self.count + who]
        energy = cars.energy_wh[who] - trip_wh
        week.driven_wh += int(trip_wh.sum(dtype=np.int64))
        home = (row & 1).astype(bool)
        wants = cars.plugs_in[day, who] | (energy < cars.plug_in_wh[who])
        work = cars.work_charger[who] & cars.at_work[day, who] & (row == 0)
        plugs = wants & np.where(home, cars.home_charger[who], work)
        fast = (energy < 0) | (~plugs & (energy < cars.fast_below_wh[who]))
        to_wh = (cars.capacity_wh[who] * FAST_CHARGED).astype(np.int32)
        week.fast_charged_wh += int((to_wh - energy)[fast].sum(dtype=np.int64))
        cars.energy_wh[who] = np.where(fast, to_wh, energy)
        cars.plugged[who] = plugs
        self.home[who] = home

    # ---- the policy --------------------------------------------------------------------------

    def _charge_or_not(self, step: int) -> None:
        """Charge a plugged-in car to its limit, and again once it falls below ``topup_wh``."""
        cars, bits, charging = self.cars, self.bits, self.charging
        np.less(cars.energy_wh, cars.limit_wh, out=bits)
        charging &= bits
        np.less(cars.energy_wh, cars.topup_wh, out=bits)
        charging |= bits
        charging &= cars.plugged
        if not self.day_of.cheap[step]:
            np.greater(charging, cars.delays, out=charging)
        np.copyto(self.charges, charging)
        np.negative(self.charges, out=self.charges)

    def _decide(self, day: int, step: int) -> None:
        """Apply the rules on cable, wakefulness, charge and power source, but not heat or caps."""
        mine, some, runs, more, few = self.mine, self.some, self.runs, self.more, self.few
        np.less(mine.energy_wh, mine.resume_wh, out=some)
        self.low &= some
        np.less(mine.energy_wh, mine.floor_wh, out=some)
        self.low |= some
        np.logical_or(self.charging[:few], mine.kept_awake, out=runs)
        runs &= mine.plugged
        np.greater(runs, self.low, out=runs)
        sun = self.day_of.sun[step]
        if sun <= 0 or self.no_panels:
            self.sunny[:] = False
            np.greater(runs, mine.sun_needed, out=runs)
        else:
            least = min(32_767, int(np.ceil(self.solar_w / sun)))
            np.greater_equal(self.cars.solar_w[day, :few], least, out=self.sunny)
            self.sunny &= self.home[:few]
            np.greater(self.sunny, self.charging[:few], out=self.sunny)
            np.greater(mine.sun_needed, self.sunny, out=some)
            np.greater(runs, some, out=runs)
        if not self.day_of.cheap[step]:
            np.logical_and(mine.sun_helps, self.sunny, out=more)
            np.greater(mine.dear_stops, more, out=some)
            np.greater(runs, some, out=runs)

    def _temperatures(
        self, day: int, step: int, span: tuple[int, int], told: bool
    ) -> tuple[Whole, bool]:
        """Clear ``runs`` for cars that are too hot or cold, and throttle warm ones in ``share``.

        Return each computer's energy in this step, and whether all run at full load.
        """
        mine, some = self.mine, self.some
        anomaly = self.cars.anomaly_celsius[day, : self.few]
        base, heat = int(self.day_of.outside_celsius[step]), int(self.day_of.heat_celsius[step])
        coldest, warmest = span[0] + base, span[1] + base + heat
        cold, hot = self.cold, self.hot
        if told:
            np.add(anomaly, np.int8(base), out=self.outside)
        if cold is not None and (coldest < cold + HEAT_BAND_CELSIUS or self.too_cold.any()):
            np.add(anomaly, np.int8(base), out=self.outside)
            np.less(self.outside, cold + HEAT_BAND_CELSIUS, out=some)
            self.too_cold &= some
            np.less_equal(self.outside, cold, out=some)
            self.too_cold |= some
            np.greater(self.runs, self.too_cold, out=self.runs)
        warm = hot is not None and warmest > hot - WARM_STEPS[-1][0]
        if told or warm or self.too_hot.any():
            np.multiply(mine.outdoors, np.int8(heat), out=self.cabin)
            self.cabin += anomaly
            self.cabin += np.int8(base)
        if hot is None or not (warm or self.too_hot.any()):
            return mine.full_wh, True
        np.greater(self.cabin, floor(hot - HEAT_BAND_CELSIUS), out=some)
        self.too_hot &= some
        np.greater_equal(self.cabin, hot, out=some)
        self.too_hot |= some
        np.greater(self.runs, self.too_hot, out=self.runs)
        self.share[:] = 4
        for degrees, _ in WARM_STEPS:
            np.greater(self.cabin, floor(hot - degrees), out=some)
            self.share -= some.view(np.int8)
        np.right_shift(mine.full_wh, 2, out=self.wants)
        np.multiply(self.wants, self.share, out=self.wants)
        return self.wants, False

    # ---- totals ------------------------------------------------------------------------------

    def _count(self, column: int, step: int, full: bool) -> None:
        week, node_wh, runs, some = self.week, self.node_wh, self.runs, self.some
        week.driving[:, column] = self._bits(self.driving)
        week.plugged[:, column] = self._bits(self.cars.plugged)
        week.computing[:, column] = self._bits(runs)
        week.node_wh[:, column] = self._sum(node_wh)
        np.greater(self.ran, runs, out=some)
        week.pauses[:, column] = self._bits(some)
        week.car_node_wh += node_wh
        if self.day_of.cheap[step]:
            week.car_cheap_wh += node_wh
        if self.day_of.sun[step] > 0 and not self.no_panels:
            np.copyto(self.left, self.sunny)
            self.left *= node_wh
            week.car_sunny_wh += self.left
        # A car works a full step unless a cap stops it or heat throttles it.
        np.less(node_wh, self.wants, out=some)
        some &= runs
        partly = np.flatnonzero(some) if full else np.flatnonzero(runs)
        lost = np.zeros(self.groups, np.int64)
        if len(partly):
            share = WORK if full else self.share[partly].astype(np.int64) * (WORK // 4)
            work = share * node_wh[partly] // np.maximum(self.wants[partly], 1)
            group = partly // (self.count // self.groups)
            lost = np.bincount(group, weights=WORK - work, minlength=self.groups).astype(np.int64)
        week.work[:, column] = week.computing[:, column] * WORK - lost

    def _bits(self, bits: Bits) -> Any:
        if self.groups == 1:
            return np.count_nonzero(bits)
        return np.count_nonzero(bits.reshape(self.groups, -1), axis=1)

    def _sum(self, values: Whole) -> Any:
        if self.groups == 1:
            return values.sum(dtype=np.int32)
        return values.reshape(self.groups, -1).sum(axis=1, dtype=np.int32)

    def _moment(self, day: int, step: int) -> Moment:
        cars, few = self.cars, self.few
        return Moment(
            day, step, cars.energy_wh[:few], self.driving[:few], cars.plugged[:few],
            self.home[:few], self.charging[:few], self.runs, self.node_wh, self.sunny,
            bool(self.day_of.cheap[step]), self.outside, self.cabin,
        )  # fmt: skip


def _by_step(times: Bytes) -> list[npt.NDArray[np.int64]]:
    """Return, for each step of a day, the flat indices in ``times`` that have that step."""
    flat = times.ravel()
    order = np.argsort(flat, kind="stable")
    edges = np.searchsorted(flat, np.arange(STEPS + 1), sorter=order)
    assert flat[order[edges[-1] :]].min(initial=NEVER) == NEVER
    return [order[edges[step] : edges[step + 1]] for step in range(STEPS)]
