"""Meter readings, energy ledger rows and meter settings (``docs/volunteering/energy.md``).

Energy is counted in whole microjoules (``_uj``), because a unit may use less than a joule and the
shares of units must sum to the total. One kWh is 3.6 million joules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import JobId

UJ_A_KWH = 3_600_000_000_000
GUESSED_CPU_W = 5.0
"""Watts of a processor that is busy, for each of its threads, where the owner says nothing: a
guess. Small boards need about 1, laptops 2 to 5, desktops and servers 4 to 10."""

Method = Literal["meter", "rapl", "battery", "calibrated", "configured"]
"""How a figure came about, the best first. ``meter``: an external meter of this machine; ``rapl``:
the processor's own counter; ``battery``: what the machine's battery gave; ``calibrated``: seconds
of the processor times watts; ``configured``: the owner's word for watts, times seconds."""

MEASURED: frozenset[str] = frozenset({"meter", "rapl", "battery"})
"""Methods that measure what the machine draws; the others are estimates. The part of it that is
this node's is found by processor time in any case."""

Kind = Literal["units", "node", "awake"]
"""What energy was for: units; all else that this node does (network, disk, loading models); or
keeping a car awake that would otherwise sleep."""

Watts = Annotated[float, Meta(ge=0, le=10_000)]


class MeterConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the owner says about this machine's power and battery.

    ``idle_w`` and ``full_w`` are what the whole machine draws with nothing to do and with all of
    its processor busy; only together. ``awake_w`` is what the car around it draws more when it is
    awake. ``pack_price`` (in ``currency``), ``pack_kwh`` (usable) and ``cycle_life`` (full cycles
    until it is worn) are for the wear of the battery; without a price there is none.
    ``battery_feeds``: whether what is used comes out of that battery: as the sensors say, always,
    or never. ``tick_s`` is how often is metered while units run; a kill loses so much.
    ``tell_publishers``: whether a job's publisher is told, once and roughly, what it took here.

    Raises ValueError if a number is out of its bounds, or does not go with another.
    """

    idle_w: Watts | None = None
    full_w: Watts | None = None
    awake_w: Watts = 0.0
    pack_price: Annotated[float, Meta(ge=0, le=1_000_000)] | None = None
    pack_kwh: Annotated[float, Meta(ge=0.001, le=1_000)] | None = None
    cycle_life: Annotated[float, Meta(ge=50, le=100_000)] = 1_500.0
    battery_feeds: Literal["sensed", "always", "never"] = "sensed"
    currency: Annotated[str, Meta(max_length=3, pattern=r"^[A-Z]*\Z")] = ""
    tick_s: Annotated[float, Meta(ge=1, le=60)] = 5.0
    tell_publishers: bool = True

    def __post_init__(self) -> None:
        if (self.idle_w is None) != (self.full_w is None):
            raise ValueError("idle_w and full_w must be set together")
        if self.idle_w is not None and self.full_w is not None and self.full_w <= self.idle_w:
            raise ValueError("full_w must be more than idle_w")
        if (self.pack_price is None) != (self.pack_kwh is None):
            raise ValueError("pack_price and pack_kwh must be set together")
        # Only what is decoded is held against the bounds above; Python may pass anything.
        in_order = (
            all(0 <= each <= 10_000 for each in (self.idle_w or 0.0, self.full_w or 0.0))
            and 0 <= self.awake_w <= 10_000
            and 0 <= (self.pack_price or 0.0) <= 1_000_000
            and (self.pack_kwh is None or 0.001 <= self.pack_kwh <= 1_000)
            and 50 <= self.cycle_life <= 100_000
            and 1 <= self.tick_s <= 60
        )
        if not in_order:
            raise ValueError("a meter setting is out of its bounds")


class Interval(msgspec.Struct, frozen=True, kw_only=True):
    """What was metered between two looks, ``span_s`` seconds of a running machine apart.

    ``machine_uj`` is what the whole machine drew, or its processor (``rapl``); ``None`` where
    nothing measures it (``calibrated``). ``own_cpu_s`` are the processor's seconds for this node
    and all that it started, ``busy_cpu_s`` those for anybody, over all ``threads`` of the
    processor. ``on_battery``: whether the machine's own battery fed it, if it has one.
    """

    method: Method
    span_s: float
    machine_uj: int | None
    own_cpu_s: float
    busy_cpu_s: float
    threads: int
    on_battery: bool | None = None


class Circumstances(msgspec.Struct, frozen=True, kw_only=True):
    """How things stood when energy was used; ``None`` is not known.

    ``surplus_w`` is what the sun gave beyond what others needed. ``keeps_awake``: a car is awake
    only because this node runs.
    """

    price_per_kwh: float | None = None
    carbon_g_per_kwh: float | None = None
    surplus_w: float | None = None
    on_battery: bool | None = None
    keeps_awake: bool = False


UNKNOWN = Circumstances()


class Amount(msgspec.Struct, frozen=True, gc=False):
    """Energy, and what is known of it. Of ``energy_uj``, the price is known for ``priced_uj``
    (which cost ``cost``), the carbon intensity for ``graded_uj`` (``carbon_g``), the sun's part for
    ``sunlit_uj`` (``solar_uj``), and whether it came out of the battery for ``sourced_uj``
    (``battery_uj``)."""

    energy_uj: int = 0
    cpu_us: int = 0
    units: int = 0
    priced_uj: int = 0
    cost: float = 0.0
    graded_uj: int = 0
    carbon_g: float = 0.0
    sunlit_uj: int = 0
    solar_uj: int = 0
    sourced_uj: int = 0
    battery_uj: int = 0

    def __add__(self, other: Amount) -> Amount:
        return Amount.total((self, other))

    @staticmethod
    def total(amounts: Sequence[Amount]) -> Amount:
        """All of them together."""
        if len(amounts) == 1:
            return amounts[0]
        return Amount(*map(sum, zip(*map(msgspec.structs.astuple, amounts), strict=True)))


class Entry(msgspec.Struct, frozen=True):
    """One line for the ledger: what for, by which method, of which job's unit (``unit`` is ``None``
    where that detail is given up, both are where it is for no job)."""

    kind: Kind
    method: Method
    amount: Amount
    job: JobId | None = None
    unit: int | None = None
