"""Replay recorded telemetry through the energy policy with given preferences.

Each line is fed at its recorded time to the state machine that a running node uses, and its timers
fire in between. The node's own energy use is recomputed, since it would have run at other hours.
"""

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

import msgspec

from p2pfleet.adapters.telemetry.recorded_lines import Moment
from p2pfleet.config.preferences import OwnerPreferences
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import (
    KINDS,
    Decision,
    Plan,
    Sensors,
    Tariff,
    hear,
    recall,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.metering import UJ_A_KWH, Amount, Interval
from p2pfleet.core.rules.energy import metering
from p2pfleet.core.rules.energy.battery import PLAN_LAPSES_MS
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.core.rules.energy.week import first_trip, next_departure
from p2pfleet.core.state.energy.metering import circumstances
from p2pfleet.core.state.energy.policy import Energy
from p2pfleet.runtime.clock import local_clock

GAP_MS: Final = 15 * 60_000
"""Nothing was heard for so long: the node did not run."""

MACHINE_EVERY_MS: Final = 20_000
"""A machine tells all about itself every few seconds: no need to decide more often for that."""

OWN: Final = frozenset({"own_power_w", "own_energy_kwh", "own_traffic_mb"})

Doing = Literal["run", "throttle", "pause", "off"]


class Pace(msgspec.Struct, frozen=True):
    """What computing takes here: watts for each unit that runs, and the processor's seconds of one.
    ``told`` says where that is from, a sentence each."""

    watts: float
    unit_s: float
    told: tuple[str, ...] = ()


class Span(msgspec.Struct, frozen=True):
    """From ``start_ms`` until ``end_ms`` (UTC) the node does one thing, for one reason.

    ``sentence`` is what it says when it begins, with the end that it expects then. ``off``: nothing
    was recorded.
    """

    start_ms: int
    end_ms: int
    action: Doing
    share_pct: int
    code: str
    preference: str
    sentence: str


class Point(NamedTuple):
    """A value from ``utc_ms`` on; ``None``: it is not known any more."""

    utc_ms: int
    value: float | None


class Preview(msgspec.Struct, frozen=True):
    """The recorded time in spans, one after the other; what computing would have used, and how many
    units that are; the battery's charge (percent) and the price of a kWh. ``missing`` are
    preferences that need what the recording never tells, each with the sensors that would do."""

    spans: tuple[Span, ...]
    amount: Amount
    units: int
    charge: tuple[Point, ...]
    price: tuple[Point, ...]
    missing: tuple[tuple[str, tuple[str, ...]], ...]


def preview(moments: Iterable[Moment], preferences: OwnerPreferences, pace: Pace) -> Preview:
    """What a node would have done. Raises P2pfleetError if there is nothing to go by."""
    trial: _Trial | None = None
    for moment in moments:
        if trial is None:
            trial = _Trial(preferences, pace, moment.utc_ms)
        trial.pass_until(moment.utc_ms)
        trial.take(moment)
    if trial is None or not trial.spans:
        raise P2pfleetError(
            "The recording covers no time span.",
            "It needs at least two lines with different times; choose another day.",
        )
    cpu_s = trial.amount.cpu_us / 1_000_000
    return Preview(
        spans=tuple(trial.spans),
        amount=trial.amount,
        units=int(cpu_s / pace.unit_s),
        charge=tuple(trial.charge),
        price=tuple(trial.price),
        missing=tuple(lacking(preferences.energy, trial.told | OWN)),
    )


class _Trial:
    """A node that only decides. It is a clock as well: it shows when the last line was said."""

    def __init__(self, preferences: OwnerPreferences, pace: Pace, first_ms: int) -> None:
        self.spans: list[Span] = []
        self.amount = Amount()
        self.charge: list[Point] = []
        self.price: list[Point] = []
        self.told: frozenset[str] = frozenset()
        self._preferences = preferences
        self._pace = pace
        self._first_ms = self._utc_ms = first_ms
        self._energy = Energy()
        self._decision: Decision | None = None
        self._sensors = Sensors()
        self._tariff = Tariff()
        self._plan: Plan | None = None
        self._traffic_mb = 0.0
        self._decided_ms = 0

    def monotonic_ms(self) -> int:
        return self._utc_ms - self._first_ms

    def wall_ms(self) -> int:
        return self._utc_ms

    # ---- time passes -------------------------------------------------------------------------

    def pass_until(self, utc_ms: int) -> None:
        """Let time pass, and decide whenever the rule wants to be asked."""
        if utc_ms - self._utc_ms >= GAP_MS:
            self._add(utc_ms, Span(0, 0, "off", 0, "off", "", "nothing was recorded"))
            # Who starts anew knows nothing but what was used, and what is told again.
            self._energy = Energy(used=self._energy.used)
            self._decision, self._sensors = None, Sensors()
            self._note(self.charge, None)
            self._note(self.price, None)
            self._utc_ms = utc_ms
            return
        while (due := self._energy.deadline()) is not None:
            if due + self._first_ms >= utc_ms:
                break
            self._go(due + self._first_ms)
            self._decide()
        self._go(utc_ms)

    def _go(self, utc_ms: int) -> None:
        decision, span_s = self._decision, (utc_ms - self._utc_ms) / 1000
        if decision is not None and span_s > 0:
            if decision.action != "pause":
                self._use(decision.share_pct / 100, span_s)
            reason, sentence = decision.reason, decision.sentence
            says = reason.code, reason.preference, sentence
            self._add(utc_ms, Span(0, 0, decision.action, decision.share_pct, *says))
        self._utc_ms = utc_ms

    def _add(self, end_ms: int, span: Span) -> None:
        """``span`` lasts from now until ``end_ms``; it may be more of the last one."""
        last = self.spans[-1] if self.spans else None
        if last is not None:
            # Waiting for things to settle is the end of what was before, and nothing new.
            settles = span.code == "settling" and span.action == last.action
            if settles or _what(last) == _what(span):
                self.spans[-1] = msgspec.structs.replace(last, end_ms=end_ms)
                return
        self.spans.append(msgspec.structs.replace(span, start_ms=self._utc_ms, end_ms=end_ms))

    def _use(self, share: float, span_s: float) -> None:
        preferences, now = self._preferences, Millis(self.monotonic_ms())
        around = circumstances(
            self._sensors,
            self._tariff,
            now,
            self._utc_ms,
            stale_ms=round(preferences.energy.stale_after_s * 1000),
            keeps_awake=not preferences.energy.never_wake_vehicle,
        )
        watts = self._pace.watts * preferences.slots * share
        watts += preferences.meter.awake_w if around.keeps_awake else 0.0
        cpu_s = span_s * preferences.slots * share
        interval = Interval(
            method="calibrated", span_s=span_s, machine_uj=None, own_cpu_s=cpu_s,
            busy_cpu_s=cpu_s, threads=preferences.slots,
        )  # fmt: skip
        amount = metering.priced(
            round(watts * span_s * metering.UJ_A_J),
            around,
            metering.solar_share(around.surplus_w, watts),
            metering.from_battery(preferences.meter, interval, around),
        )
        self.amount += msgspec.structs.replace(amount, cpu_us=round(cpu_s * 1_000_000))

    # ---- what was heard ----------------------------------------------------------------------

    def take(self, moment: Moment) -> None:
        """Hear one line, and decide."""
        now = Millis(self.monotonic_ms())
        for hearing, values in ((recall, moment.kept), (hear, moment.said)):
            for name, value in values.items():
                if name == "own_traffic_mb":
                    self._traffic_mb = float(value or 0.0)
                if name not in ("own_traffic_mb", "own_energy_kwh"):
                    self._sensors = hearing(self._sensors, name, value, now)
                if value is not None and name not in self.told:
                    self.told |= {name}
        alive = {f"{source}_alive_at": now for source in moment.alive if source != "machine"}
        self._sensors = msgspec.structs.replace(self._sensors, **alive)
        if moment.tariff is not msgspec.UNSET:
            self._tariff = moment.tariff
            self.told |= {"price_per_kwh"} if moment.tariff.price else set()
            self.told |= {"carbon_g_per_kwh"} if moment.tariff.carbon else set()
        if moment.plan is not msgspec.UNSET:
            self._plan = moment.plan
        if self._utc_ms - self._decided_ms >= MACHINE_EVERY_MS or not _of_machine(moment):
            self._decide()
        held = self._sensors.state_of_charge_pct
        self._note(self.charge, None if held is None else held.value)

    def _decide(self) -> None:
        now, clock = Millis(self.monotonic_ms()), local_clock(self)
        self._decided_ms = self._utc_ms
        used_kwh = self.amount.energy_uj / UJ_A_KWH
        for name, value in (("own_energy_kwh", used_kwh), ("own_traffic_mb", self._traffic_mb)):
            self._sensors = hear(self._sensors, name, value, now)
        weekly = next_departure(self._preferences.departures, clock, PLAN_LAPSES_MS)
        self._decision = self._energy.decide(
            self._sensors,
            self._preferences.energy,
            clock,
            plan=first_trip(self._plan, weekly),
            tariff=self._tariff,
        )
        around = circumstances(
            self._sensors, self._tariff, now, self._utc_ms,
            stale_ms=round(self._preferences.energy.stale_after_s * 1000),
        )  # fmt: skip
        self._note(self.price, around.price_per_kwh)

    def _note(self, points: list[Point], value: float | None) -> None:
        if value != (points[-1].value if points else None):
            points.append(Point(self._utc_ms, value))


def _of_machine(moment: Moment) -> bool:
    """Whether a line tells of nothing but the machine itself."""
    more = moment.kept or moment.alive or (moment.tariff, moment.plan) != (msgspec.UNSET,) * 2
    return not more and all(KINDS[name].source == "machine" for name in moment.said)


def _what(span: Span) -> tuple[str, int, str]:
    return span.action, span.share_pct, span.code
