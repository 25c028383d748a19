"""Meter readings, energy ledger rows and meter settings (``docs/volunteering/energy.md``).

Energy is counted in whole microjoules (``_uj``), because a unit may use less than a joule and the
shares of units must sum to the total. One kWh is 3.6 million joules.
"""

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import JobId

UJ_A_KWH = 3_600_000_000_000
GUESSED_CPU_W = 5.0
"""Default watts per busy thread. Small boards use about 1, laptops 2 to 5, larger ones 4 to 10."""

Method = Literal["meter", "rapl", "battery", "calibrated", "configured"]
"""Metering methods, best first: the CPU's energy counter, battery discharge, CPU seconds times
watts, and configured watts times seconds. ``meter``, for an external meter, has no source.
"""

MEASURED: frozenset[str] = frozenset({"meter", "rapl", "battery"})
"""Methods that measure instead of estimating. The node's part is always derived from CPU time."""

Kind = Literal["units", "node", "awake"]
"""What energy was for: units, node overhead (network, disk, loading), or keeping a car awake."""

Watts = Annotated[float, Meta(ge=0, le=10_000)]


class MeterConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The owner's meter settings. Raises ValueError for invalid or conflicting values.

    - ``idle_w``, ``full_w``: the whole machine's draw when idle and at full load.
    - ``awake_w``: the car's extra draw while awake.
    - ``pack_price`` (in ``currency``), ``pack_kwh`` (usable), ``cycle_life``: for battery wear,
      which is not computed without a price. ``battery_feeds``: whether that battery is the supply.
    - ``tick_s``: the metering interval while units run; a kill loses that much.
    - ``tell_publishers``: whether publishers get one rough energy figure per job.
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
        # msgspec checks the bounds above only when decoding, not on construction.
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
    """The measurements over ``span_s`` seconds of uptime between two meter readings.

    ``machine_uj`` is the draw of the machine (``rapl``: of its CPU), or ``None`` if unmeasured.
    ``own_cpu_s`` is the CPU time of this node and its children, and ``busy_cpu_s`` that of all
    processes, over all ``threads``. ``on_battery`` refers to the machine's own battery.
    """

    method: Method
    span_s: float
    machine_uj: int | None
    own_cpu_s: float
    busy_cpu_s: float
    threads: int
    on_battery: bool | None = None


class Circumstances(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions under which energy was used; ``None`` is unknown.

    ``surplus_w`` is the solar surplus. ``keeps_awake``: a car is awake only because this node runs.
    """

    price_per_kwh: float | None = None
    carbon_g_per_kwh: float | None = None
    surplus_w: float | None = None
    on_battery: bool | None = None
    keeps_awake: bool = False


UNKNOWN = Circumstances()


class Amount(msgspec.Struct, frozen=True, gc=False):
    """An amount of energy, with its cost, emissions and origin where these are known.

    ``cost``, ``carbon_g``, ``solar_uj`` and ``battery_uj`` each cover only the part of
    ``energy_uj`` in the field before them.
    """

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
        if len(amounts) == 1:
            return amounts[0]
        return Amount(*map(sum, zip(*map(msgspec.structs.astuple, amounts), strict=True)))


class Entry(msgspec.Struct, frozen=True):
    """One row for the energy ledger. ``unit`` is ``None`` in a job's total, both for no job."""

    kind: Kind
    method: Method
    amount: Amount
    job: JobId | None = None
    unit: int | None = None


WITHOUT_GPU = "Energy figures follow CPU time, so they leave out most or all of a GPU's use."
