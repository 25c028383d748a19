"""Energy and cost formulas: the shares of the node, of each unit and of solar surplus.

CPU energy counters wrap around (Linux, Documentation/power/powercap). Battery wear is the pack's
price divided by its lifetime throughput.
"""

from __future__ import annotations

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
"""Methods that measure all of the machine, its idle part as well."""


def rise(before: int, now: int, wraps_at: int | None) -> int | None:
    """By how much a counter rose that begins again at 0 after ``wraps_at``; ``None`` if that
    cannot be told. It is read often enough not to wrap twice."""
    if now >= before:
        return now - before
    return None if wraps_at is None or before > wraps_at else now + wraps_at - before


def cpu_w(config: MeterConfig, threads: int) -> float:
    """Watts that one busy thread of the processor takes, beyond an idle machine."""
    if config.idle_w is None or config.full_w is None:
        return GUESSED_CPU_W
    return (config.full_w - config.idle_w) / max(1, threads)


def own_uj(interval: Interval, config: MeterConfig) -> int:
    """The part of what the machine drew that it drew for this node.

    Measured, by this node's part of the processor's busy time; what the machine draws idle is
    taken off before, if the owner told it and the method measures it. Not measured, from processor
    time and watts. Never more than the machine drew.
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
    """``total`` in parts as ``weights`` are (0 or more, not all 0); they add up to it exactly.

    Each is rounded down, and what is left goes, one each, to those who lost most by it, the first
    of equals first.
    """
    whole = sum(weights)
    parts = [total * weight // whole for weight in weights]
    lost = sorted(range(len(weights)), key=lambda place: (-(total * weights[place] % whole), place))
    for place in lost[: total - sum(parts)]:
        parts[place] += 1
    return parts


def from_battery(config: MeterConfig, interval: Interval, around: Circumstances) -> bool | None:
    """Whether what is used comes out of the battery that wears; ``None`` if that is not known."""
    if config.battery_feeds != "sensed":
        return config.battery_feeds == "always"
    return interval.on_battery if around.on_battery is None else around.on_battery


def solar_share(surplus_w: float | None, own_w: float) -> float | None:
    """The part (0 to 1) of ``own_w`` that the sun's surplus covers; ``None`` if it is not known."""
    if surplus_w is None:
        return None
    return 1.0 if own_w <= 0 else min(1.0, max(0.0, surplus_w) / own_w)


def priced(
    energy_uj: int, around: Circumstances, solar: float | None, battery: bool | None
) -> Amount:
    """``energy_uj`` with what it cost and was made of. What is not known counts as not known,
    never as nothing."""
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
    """What it costs the battery to have given ``battery_uj``, in the price's currency:
    throughput x pack price / (cycle life x usable kWh). ``None`` without a price."""
    if config.pack_price is None or config.pack_kwh is None:
        return None
    life_kwh = config.cycle_life * config.pack_kwh
    return battery_uj / UJ_A_KWH * config.pack_price / life_kwh
