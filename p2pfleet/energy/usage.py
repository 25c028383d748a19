"""Report the energy ledger by day, job and unit, with the assumptions behind each figure.

Figures from different methods are never added up, so measurements and estimates stay separate.
"""

import datetime
from collections.abc import Iterable, Sequence
from typing import Any, Final

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import (
    GUESSED_CPU_W,
    MEASURED,
    UJ_A_KWH,
    WITHOUT_GPU,
    Amount,
    MeterConfig,
    Method,
)
from p2pfleet.core.rules.energy.metering import UJ_A_J, wear
from p2pfleet.ports.meter import EnergyLedger, EnergyRow, MeterState
from p2pfleet.ports.replies.energy import AmountView, LedgerRow, LedgerView, RowKey

DAYS_MAX: Final = 1000
JOBS_SHOWN: Final = 1000
UNITS_SHOWN: Final = 2000
_EPOCH: Final = datetime.date(1970, 1, 1)

METHODS: Final[dict[Method, str]] = {
    "meter": "an external meter of this machine",
    "rapl": "the processor's energy counter, which excludes memory, disks and power supply",
    "battery": "energy drawn from this machine's battery while discharging",
    "calibrated": "CPU seconds times watts",
    "configured": "seconds awake times the configured watts",
}


def ledger_view(
    ledger: EnergyLedger,
    config: MeterConfig,
    today: int,
    *,
    days: int,
    job: JobId | None = None,
    meter: MeterState | None = None,
) -> LedgerView:
    """The last ``days`` days up to ``today`` (days since 1970) for JSON; of one ``job`` also its
    units. ``meter`` is how the running node meters now, if one runs.

    Blocks. Raises :class:`P2pfleetError` when the store cannot be read.
    """
    since = max(0, today - days + 1)
    by_day = ledger.days(since, job)
    by_job = ledger.jobs(since, job)
    by_unit = [] if job is None else ledger.units(since, job, UNITS_SHOWN + 1)
    used = {row.method for row in by_day}
    return {
        "since": date_text(since),
        "until": date_text(today),
        "job": None if job is None else job.hex(),
        "currency": config.currency,
        "method": None if meter is None else meter.method,
        "missing": [] if meter is None else list(meter.missing),
        "totals": [_row(row, config) for row in _totals(by_day)],
        "days": [_row(row, config) for row in by_day],
        "jobs": [_row(row, config) for row in by_job[:JOBS_SHOWN]],
        "units": [_row(row, config) for row in by_unit[:UNITS_SHOWN]],
        "left_out": {
            "jobs": max(0, len(by_job) - JOBS_SHOWN),
            "units": len(by_unit) > UNITS_SHOWN,
        },
        "assumptions": assumptions(config, used),
    }


def date_text(day: int) -> str:
    """A local date as people and spreadsheets write it."""
    try:
        return (_EPOCH + datetime.timedelta(days=day)).isoformat()
    except OverflowError:
        return f"day {day}"  # the clock was wrong by ages


def _totals(rows: Iterable[EnergyRow]) -> list[EnergyRow]:
    """Sums over days, of one kind and method each."""
    sums: dict[tuple[Any, Any], EnergyRow] = {}
    for row in rows:
        known = sums.get((row.kind, row.method))
        amount = row.amount if known is None else known.amount + row.amount
        sums[row.kind, row.method] = EnergyRow(None, row.kind, row.method, amount, row.job)
    return list(sums.values())


def _row(row: EnergyRow, config: MeterConfig) -> LedgerRow:
    amount = row.amount
    known: RowKey = {}
    if row.day is not None:
        known["day"] = date_text(row.day)
    if row.job is not None:
        known["job"] = row.job.hex()
    if row.unit is not None:
        known["unit"] = row.unit
    return {
        **known,
        "for": row.kind,
        "method": row.method,
        "measured": row.method in MEASURED,
        "joules": amount.energy_uj / UJ_A_J,
        "units": amount.units,
        "joules_a_unit": (
            amount.energy_uj / UJ_A_J / amount.units
            if row.kind == "units" and amount.units
            else None
        ),
        "cpu_s": amount.cpu_us / 1_000_000,
        **amount_view(amount, config),
    }


def amount_view(amount: Amount, config: MeterConfig) -> AmountView:
    """Describe an amount of energy."""
    worn = None
    if amount.sourced_uj or not amount.energy_uj:
        worn = wear(amount.battery_uj, config)
    return {
        "kwh": amount.energy_uj / UJ_A_KWH,
        "cost": amount.cost if amount.priced_uj else None,
        "cost_known": _part(amount.priced_uj, amount),
        "carbon_g": amount.carbon_g if amount.graded_uj else None,
        "carbon_known": _part(amount.graded_uj, amount),
        "solar_share": amount.solar_uj / amount.sunlit_uj if amount.sunlit_uj else None,
        "solar_known": _part(amount.sunlit_uj, amount),
        "battery_kwh": amount.battery_uj / UJ_A_KWH if amount.sourced_uj else None,
        "battery_known": _part(amount.sourced_uj, amount),
        "wear": worn,
    }


def _part(known_uj: int, amount: Amount) -> float:
    """The part of an amount's energy, 0 to 1, for which something is known."""
    return known_uj / amount.energy_uj if amount.energy_uj else 0.0


def assumptions(config: MeterConfig, used: Iterable[Method]) -> list[str]:
    """What the figures rest on, a sentence each; ``used`` are the methods among them."""
    methods = sorted(set(used), key=list(METHODS).index)
    said = [
        f"{method}: {METHODS[method]}; "
        + ("measured." if method in MEASURED else "an estimate, not a measurement.")
        for method in methods
    ]
    if MEASURED.intersection(methods):
        said.append(
            "The whole machine is measured; the shares of this node and of each unit are derived "
            "from CPU time."
        )
    if "calibrated" in methods:
        said.append(_calibration(config))
    if config.idle_w is None and {"meter", "battery"}.intersection(methods):
        said.append(
            "Idle power is not configured (idle_w, full_w), so it is included in the shares."
        )
    said.append(WITHOUT_GPU)
    said.append(
        "Cost, CO2 and solar share cover only periods with tariff or meter data; the rest counts "
        "as unknown, not as 0. Solar energy is priced like other energy."
    )
    said.append(_wear(config))
    return said


def _calibration(config: MeterConfig) -> str:
    if config.idle_w is None or config.full_w is None:
        return (
            f"calibrated: {GUESSED_CPU_W:g} W per busy CPU thread is a guess; measure the machine "
            "idle and busy, and set idle_w and full_w."
        )
    return (
        f"calibrated: {config.idle_w:g} W idle and {config.full_w:g} W at full load, interpolated "
        "linearly; idle power is not counted."
    )


def _wear(config: MeterConfig) -> str:
    if config.pack_price is None or config.pack_kwh is None:
        return "Battery wear is unknown: pack_price and pack_kwh are not set."
    price = f"{config.pack_price:g} {config.currency}".strip()
    return (
        f"Wear: {price} for a pack of {config.pack_kwh:g} kWh that lasts {config.cycle_life:g} "
        "full cycles, in proportion to the energy drawn; ageing and heat are not included. "
        "Battery use is "
        f"{'taken from sensors' if config.battery_feeds == 'sensed' else 'set by the owner'}."
    )


CSV_COLUMNS: Final[Sequence[str]] = (
    "row", "day", "job", "unit", "for", "method", "measured", "kwh", "joules", "units",
    "joules_a_unit", "cpu_s", "cost", "cost_known", "carbon_g", "carbon_known", "solar_share",
    "solar_known", "battery_kwh", "battery_known", "wear",
)  # fmt: skip
"""``row`` says of what level a line is (day, job, unit); those of different levels overlap."""
