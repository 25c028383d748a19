"""Attribute metered energy to units and to the node, as rows of the energy ledger.

The meter is read every few seconds, and the energy is split by CPU time. A unit's CPU time is known
only when it ends. Until then it is charged its running time, capped by what the node used, and that
advance is deducted at the end. The remainder is the node's overhead. The rows sum to the metered
energy exactly.
"""

from typing import Final

import msgspec

from p2pfleet.core.model.energy import Sensors, Tariff
from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.model.metering import Circumstances, Entry, Interval, MeterConfig
from p2pfleet.core.rules.energy import metering as rules
from p2pfleet.core.rules.energy import supply
from p2pfleet.core.rules.energy.readings import Readings

ENDED_MAX: Final = 4096
"""The number of ended units at which the accounts should be settled early."""


class _Run(msgspec.Struct):
    """One execution. ``counted_us`` was billed up to ``since``; ``used_us`` is its CPU total."""

    job: JobId
    unit: int
    since: Millis
    threads: int = 1
    counted_us: int = 0
    used_us: int | None = None
    ended_at: Millis | None = None
    executed: bool = False


class Accounts:
    """The executions that have yet to be billed. Times are monotonic."""

    def __init__(self) -> None:
        self._running: dict[int, _Run] = {}
        self._ended: list[_Run] = []
        self._next = 0

    @property
    def busy(self) -> bool:
        """Whether a unit is running, or has run since the last :meth:`settle`."""
        return bool(self._running or self._ended)

    @property
    def full(self) -> bool:
        """Whether :meth:`settle` should be called early."""
        return len(self._ended) >= ENDED_MAX

    def began(self, job: JobId, unit: int, now: Millis, threads: int = 1) -> int:
        """Start an execution and return its handle. A withdrawn and restarted unit has two."""
        self._next += 1
        self._running[self._next] = _Run(job, unit, now, threads)
        return self._next

    def ended(self, run: int, used_us: int | None, now: Millis) -> None:
        """End an execution with its CPU time, or with ``None`` if it gave no output."""
        ended = self._running.pop(run)
        ended.used_us, ended.ended_at, ended.executed = used_us, now, used_us is not None
        self._ended.append(ended)

    def settle(
        self, interval: Interval, around: Circumstances, config: MeterConfig, now: Millis
    ) -> list[Entry]:
        """Return the ledger entries for an interval that ends ``now``.

        They sum to this node's share plus any cost of keeping a car awake. Each executed unit is
        counted in exactly one entry.
        """
        own_us = round(max(0.0, interval.own_cpu_s) * 1_000_000)
        bills = self._bills(own_us, now)
        total = rules.own_uj(interval, config)
        awake_uj = 0
        if around.keeps_awake:
            awake_uj = round(config.awake_w * interval.span_s * rules.UJ_A_J)
        own_w = (total + awake_uj) / rules.UJ_A_J / interval.span_s if interval.span_s > 0 else 0.0
        solar = rules.solar_share(around.surplus_w, own_w)
        battery = rules.from_battery(config, interval, around)
        rest_us = max(0, own_us - sum(used for _, used in bills))
        weights = [used for _, used in bills] + [rest_us]
        parts = rules.split(total, weights) if any(weights) else [0] * len(bills) + [total]
        entries = []
        for (run, used_us), part in zip(bills, parts, strict=False):
            if part or run.executed or used_us:
                amount = rules.priced(part, around, solar, battery)
                amount = msgspec.structs.replace(amount, cpu_us=used_us, units=int(run.executed))
                entries.append(Entry("units", interval.method, amount, run.job, run.unit))
        if parts[-1] or rest_us:
            amount = rules.priced(parts[-1], around, solar, battery)
            amount = msgspec.structs.replace(amount, cpu_us=rest_us)
            entries.append(Entry("node", interval.method, amount))
        if awake_uj:
            amount = rules.priced(awake_uj, around, solar, battery)
            entries.append(Entry("awake", "configured", amount))
        return entries

    def _bills(self, own_us: int, now: Millis) -> list[tuple[_Run, int]]:
        """Return each execution since the last call, with the CPU microseconds to bill now."""
        bills: list[tuple[_Run, int]] = []
        left_us = own_us
        guessed: list[tuple[_Run, int]] = []
        for run in [*self._ended, *self._running.values()]:
            if run.used_us is not None:
                billed = max(0, run.used_us - run.counted_us)
                left_us -= billed
                bills.append((run, billed))
            else:
                until = now if run.ended_at is None else run.ended_at
                guessed.append((run, max(0, until - run.since) * 1000 * run.threads))
        # A frozen sandbox used less than the elapsed time.
        wanted = sum(asked for _, asked in guessed)
        for run, asked in guessed:
            billed = asked if wanted <= left_us else asked * max(0, left_us) // wanted
            run.counted_us += billed
            run.since = now
            bills.append((run, billed))
        self._ended = []
        return bills


def circumstances(
    sensors: Sensors,
    tariff: Tariff,
    now: Millis,
    utc_ms: int,
    *,
    stale_ms: int,
    keeps_awake: bool = False,
) -> Circumstances:
    """Return the current conditions, from the house's sensors or else from the tariff."""
    readings = Readings(sensors, stale_ms, now)
    price = readings.number("price_per_kwh")
    if price is None:
        price = supply.value_at(tariff.price, utc_ms, "price_per_kwh")
    carbon = readings.number("carbon_g_per_kwh")
    if carbon is None:
        carbon = supply.value_at(tariff.carbon, utc_ms, "carbon_g_per_kwh")
    return Circumstances(
        price_per_kwh=price,
        carbon_g_per_kwh=carbon,
        surplus_w=supply.surplus_w(readings),
        on_battery=readings.flag("is_on_battery"),
        keeps_awake=keeps_awake,
    )
