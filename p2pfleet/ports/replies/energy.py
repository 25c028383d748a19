"""Replies that describe the energy policy's decision and the energy used."""

from typing import NotRequired, TypedDict

import msgspec

from p2pfleet.core.model.energy import Order
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.telemetry import SourceState


class DecisionRecord(msgspec.Struct, frozen=True):
    """A decision that holds from ``utc_ms`` on the policy's clock."""

    utc_ms: int
    action: str
    share_pct: int
    code: str


class PolicyLimit(TypedDict):
    code: str
    preference: str
    sensors: list[str]
    text: str


class DecisionView(TypedDict):
    """The energy policy's decision, its reason, and the state of its data sources.

    ``resume_ms`` is when a pause is expected to end (wall clock, UTC), and ``sure`` how certain
    that is. ``recent`` holds the last decisions with their times, the newest last.
    """

    action: str
    share_pct: int
    code: str
    preference: str
    sentence: str
    takes_units: bool
    resume_ms: int | None
    sure: str
    order: NotRequired[Order]
    limits: NotRequired[list[PolicyLimit]]
    sources: list[SourceState]
    recent: list[DecisionRecord]


class ReadingView(TypedDict):
    value: bool | int | float
    age_s: float | None
    stale: bool


class AmountView(TypedDict):
    """Energy with its money, CO2, sun and wear; each is ``None`` where nothing is known, and beside
    it stands the part of the energy for which it is."""

    kwh: float
    cost: float | None
    cost_known: float
    carbon_g: float | None
    carbon_known: float
    solar_share: float | None
    solar_known: float
    battery_kwh: float | None
    battery_known: float
    wear: float | None


RowKey = TypedDict("RowKey", {"day": str, "job": str, "unit": int, "for": str}, total=False)


class LedgerRow(RowKey, AmountView):
    method: str
    measured: bool
    joules: float
    units: int
    joules_a_unit: float | None
    cpu_s: float


class LeftOut(TypedDict):
    jobs: int
    units: bool


class LedgerView(TypedDict):
    since: str
    until: str
    job: str | None
    currency: str
    method: str | None
    missing: list[str]
    totals: list[LedgerRow]
    days: list[LedgerRow]
    jobs: list[LedgerRow]
    units: list[LedgerRow]
    left_out: LeftOut
    assumptions: list[str]


PAUSE = ControlMethod[DecisionView]("pause")
FINISH = ControlMethod[DecisionView]("finish")
RESUME = ControlMethod[DecisionView]("resume")
ENERGY = ControlMethod[LedgerView]("energy")
