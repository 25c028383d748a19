"""Energy and cost formulas: the shares of the node, of each unit and of solar surplus.

CPU energy counters wrap around (Linux, Documentation/power/powercap). Battery wear is the pack's
price divided by its lifetime throughput.
"""

from collections.abc import Sequence

from p2pfleet.core.model.metering import (
    GUESSED_CPU_W,
    UJ_A_KWH,
    Amount,
    Circumstances,
    Interval,
    MeterConfig,
)

UJ_A_J = 1_000_000
WHOLE_MACHINE = ("meter", "battery")
"""Methods that measure the whole machine, including its idle draw."""


def rise(before: int, now: int, wraps_at: int | None) -> int | None:
    """Return the increase of a counter that wrapped at most once; ``None`` if it is unknown."""
    if now >= before:
        return now - before
    return None if wraps_at is None or before > wraps_at else now + wraps_at - before


def cpu_w(config: MeterConfig, threads: int) -> float:
    """Return the watts that one busy thread adds to the idle draw."""
    if config.idle_w is None or config.full_w is None:
        return GUESSED_CPU_W
    return (config.full_w - config.idle_w) / max(1, threads)


def own_uj(interval: Interval, config: MeterConfig) -> int:
    """Return this node's part of an interval's energy.

    Measured energy, less any known idle draw, is split by CPU time. Otherwise it is estimated.
    """
    own_s = max(0.0, interval.own_cpu_s)
    if interval.machine_uj is None:
        return round(cpu_w(config, interval.threads) * own_s * UJ_A_J)
    drawn = interval.machine_uj
    if interval.method in WHOLE_MACHINE and config.idle_w is not None:
        drawn -= round(config.idle_w * interval.span_s * UJ_A_J)
    if drawn <= 0 or own_s == 0.0:
        return 0
    return round(drawn * own_s / max(own_s, interval.busy_cpu_s))


def split(total: int, weights: Sequence[int]) -> list[int]:
    """Split ``total`` in proportion to ``weights`` (not all 0) by the largest remainder method."""
    whole = sum(weights)
    parts = [total * weight // whole for weight in weights]
    lost = sorted(range(len(weights)), key=lambda place: (-(total * weights[place] % whole), place))
    for place in lost[: total - sum(parts)]:
        parts[place] += 1
    return parts


def from_battery(config: MeterConfig, interval: Interval, around: Circumstances) -> bool | None:
    """Whether the energy comes from the battery whose wear is counted; ``None`` if unknown."""
    if config.battery_feeds != "sensed":
        return config.battery_feeds == "always"
    return interval.on_battery if around.on_battery is None else around.on_battery


def solar_share(surplus_w: float | None, own_w: float) -> float | None:
    """Return the share of ``own_w`` that the solar surplus covers; ``None`` if unknown."""
    if surplus_w is None:
        return None
    return 1.0 if own_w <= 0 else min(1.0, max(0.0, surplus_w) / own_w)


def priced(
    energy_uj: int, around: Circumstances, solar: float | None, battery: bool | None
) -> Amount:
    """Return ``energy_uj`` with its cost, emissions and origin. Unknown is kept apart from zero."""
    kwh = energy_uj / UJ_A_KWH
    price, carbon = around.price_per_kwh, around.carbon_g_per_kwh
    return Amount(
        energy_uj=energy_uj,
        priced_uj=0 if price is None else energy_uj,
        cost=0.0 if price is None else kwh * price,
        graded_uj=0 if carbon is None else energy_uj,
        carbon_g=0.0 if carbon is None else kwh * carbon,
        sunlit_uj=0 if solar is None else energy_uj,
        solar_uj=0 if solar is None else round(energy_uj * solar),
        sourced_uj=0 if battery is None else energy_uj,
        battery_uj=energy_uj if battery else 0,
    )


def wear(battery_uj: int, config: MeterConfig) -> float | None:
    """Return the cost of battery wear for ``battery_uj``; ``None`` without a pack price."""
    if config.pack_price is None or config.pack_kwh is None:
        return None
    life_kwh = config.cycle_life * config.pack_kwh
    return battery_uj / UJ_A_KWH * config.pack_price / life_kwh
