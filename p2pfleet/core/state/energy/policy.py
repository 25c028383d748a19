"""The state of the energy policy between decisions.

The limits (:mod:`p2pfleet.core.rules.energy`) are stateless. This module keeps the history they
need (exceeded limits, duration of solar surplus, today's usage) and debounces decisions. A
fluctuating reason (price, sun, other programs) must persist for the owner's dwell time before
running work pauses, and a cleared reason must stay away as long before work resumes. More
permissive preferences therefore never yield less work. Safety limits act at once.
"""

from functools import partial
from operator import ne

import msgspec

from p2pfleet.core.model.energy import (
    Action,
    Clock,
    Code,
    Decision,
    Order,
    Plan,
    Preferences,
    Reason,
    Sensors,
    Tariff,
    Used,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy import limits, policy, supply
from p2pfleet.core.rules.energy.messages import sentence
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Outlook, Past, Situation, Solar, Verdict
from p2pfleet.core.rules.energy.week import day_of, midnight, next_time

NO_TARIFF = Tariff()
AUTO = Order()


class PolicyUpdate(msgspec.Struct, frozen=True, array_like=True):
    """The CPU share in percent that the sensors allowed from ``at`` on."""

    at: Millis
    share_pct: int


class Energy(msgspec.Struct):
    """The policy's state. ``action`` and ``share_pct`` are those in force.

    ``recent`` is a monotonic queue whose head is the lowest share within the dwell time.
    ``soft_since`` is when a ``SOFT`` reason appeared, and ``asked_at`` the time of the last
    decision. Times are monotonic, so only ``used`` is valid after a reboot.
    """

    used: Used = Used()
    latched: tuple[Code, ...] = ()
    solar: Solar = Solar()
    plugged: bool | None = None
    recent: list[PolicyUpdate] = []
    soft_since: Millis | None = None
    action: Action | None = None
    share_pct: int = 0
    asked_at: Millis | None = None
    ask_at: Millis | None = None

    def decide(
        self,
        sensors: Sensors,
        preferences: Preferences,
        clock: Clock,
        *,
        plan: Plan | None = None,
        tariff: Tariff = NO_TARIFF,
        order: Order = AUTO,
        units: int = 0,
        outlook: Outlook | None = None,
        program: str = "",
    ) -> Decision:
        """Decide, with ``units`` running. Call again when an input changes, and at the deadline.

        ``program`` is a listed one that runs. No sensor value makes it raise.
        """
        now = clock.now
        if self.asked_at is not None and now < self.asked_at:
            self._began_anew(now)
        self.asked_at = now
        readings = Readings(sensors, round(preferences.stale_after_s * 1000), now)
        self._meter(readings, clock)
        self._look_at_the_sun(readings, preferences, now)
        past = Past(self.latched, self.solar, self.used, units, outlook, program)
        situation = Situation(readings, preferences, clock, past, plan, tariff, order)
        judged = policy.judge(situation)
        self.latched = judged.latched
        decision = self._decided(judged, situation)
        self.action, self.share_pct = decision.action, decision.share_pct
        self._set_deadline(situation, judged.verdicts)
        return msgspec.structs.replace(decision, sentence=sentence(decision, clock))

    def deadline(self) -> Millis | None:
        """Return when to decide again (monotonic); ``None`` before the first decision."""
        return self.ask_at

    # ---- debouncing -------------------------------------------------------------------------

    def _decided(self, judged: policy.Judgement, situation: Situation) -> Decision:
        preferences, clock = situation.preferences, situation.clock
        now, dwell_ms = clock.now, round(preferences.dwell_s * 1000)
        against = self._lasting(judged.verdicts, now, dwell_ms)
        senses = any(not policy.timed(verdict) for verdict in against)
        self._remember(0 if senses else judged.sensed.share_pct, now, dwell_ms)
        steady = self.recent[0].share_pct
        quiet_ms: int | None = None
        if steady == 0 and len(self.recent) > 1:
            quiet_ms = clock.utc_ms + self.recent[1].at + dwell_ms - now
        if against:
            return policy.paused(against, quiet_ms, dwell_ms, situation)
        if quiet_ms is not None:
            return policy.settling(quiet_ms, dwell_ms, situation)
        finishing = limits.ordered(situation.order, clock) == "finish"
        least = min(judged.settled, judged.sensed, key=lambda each: each.share_pct)
        if steady < least.share_pct:
            lifts_ms = clock.utc_ms + self.recent[1].at + dwell_ms - now
            reason = Reason("settling", "dwell_s", limit=preferences.dwell_s)
            least = policy.Throttle(steady, reason, None, lifts_ms)
        return policy.running(least, finishing)

    def _lasting(
        self, verdicts: tuple[Verdict, ...], now: Millis, dwell_ms: int
    ) -> tuple[Verdict, ...]:
        """Return the verdicts, without soft ones that are too recent to pause running work."""
        if not any(map(policy.soft, verdicts)):
            self.soft_since = None
            return verdicts
        if self.soft_since is None:
            self.soft_since = now
        if self.action in (None, "pause") or now - self.soft_since >= dwell_ms:
            return verdicts
        return tuple(verdict for verdict in verdicts if not policy.soft(verdict))

    def _remember(self, share_pct: int, now: Millis, dwell_ms: int) -> None:
        """Add a share to ``recent``, keeping the minimum within the dwell time at its head."""
        recent = self.recent
        while recent and recent[-1].share_pct > share_pct:
            recent.pop()
        if not recent or recent[-1].share_pct < share_pct:
            recent.append(PolicyUpdate(now, share_pct))
        while len(recent) > 1 and now - recent[1].at >= dwell_ms:
            recent.pop(0)

    def _began_anew(self, now: Millis) -> None:
        """Discard all timestamps, because the monotonic clock has restarted."""
        self.recent = [PolicyUpdate(now, 0)]
        self.soft_since = None
        self.solar = Solar()
        self.action = None if self.action is None else "pause"

    # ---- usage ------------------------------------------------------------------------------

    def _meter(self, readings: Readings, clock: Clock) -> None:
        """Add the usage since the last decision. A new day or parking session starts at 0."""
        used, day = self.used, day_of(clock.utc_ms, clock)
        if used.day is None or day > used.day:
            session_kwh = used.session_kwh if limits.has_car(readings) else 0.0
            counts = used.energy_count_kwh, used.traffic_count_mb
            used = Used(day, 0.0, session_kwh, 0.0, 0.0, *counts)
        elif day < used.day - 1:
            used = msgspec.structs.replace(used, day=day)  # the clock had been wrong by days
        count_kwh = readings.number("own_energy_kwh")
        count_mb = readings.number("own_traffic_mb")
        spent_kwh = _grown(used.energy_count_kwh, count_kwh)
        moved_mb = _grown(used.traffic_count_mb, count_mb)
        plugged = readings.flag("is_cable_connected")
        new_stay = limits.driven(readings) is not None or (plugged and self.plugged is False)
        self.plugged = self.plugged if plugged is None else plugged
        self.used = Used(
            used.day,
            used.today_kwh + spent_kwh,
            0.0 if new_stay else used.session_kwh + spent_kwh,
            used.today_mb + moved_mb,
            used.metered_mb + (0.0 if readings.flag("is_metered") is False else moved_mb),
            used.energy_count_kwh if count_kwh is None else count_kwh,
            used.traffic_count_mb if count_mb is None else count_mb,
        )

    def _look_at_the_sun(self, readings: Readings, preferences: Preferences, now: Millis) -> None:
        if preferences.power_source in ("solar", "solar-or-cheap"):
            surplus = supply.surplus_w(readings)
            self.solar = supply.sunshine(self.solar, surplus, preferences, now)
        else:
            self.solar = Solar()

    # ---- the next decision ------------------------------------------------------------------

    def _set_deadline(self, situation: Situation, verdicts: tuple[Verdict, ...]) -> None:
        preferences, clock = situation.preferences, situation.clock
        now, dwell_ms = clock.now, round(preferences.dwell_s * 1000)
        moments: list[int | None] = [situation.readings.stale_at]
        if self.soft_since is not None and self.action != "pause":
            moments.append(self.soft_since + dwell_ms)
        moments += [step.at + dwell_ms for step in self.recent[1:]]
        if self.solar.since is not None:
            enough = self.solar.enough
            delay_s = (
                preferences.solar_disable_delay_s if enough else preferences.solar_enable_delay_s
            )
            moments.append(self.solar.since + round(delay_s * 1000))
        times = [verdict.ends_ms for verdict in verdicts]
        times += [situation.order.until_ms, supply.next_change(situation.tariff, clock.utc_ms)]
        times.append(None if situation.plan is None else situation.plan.departs_ms)
        if preferences.windows:
            other = partial(ne, situation.window_pct)
            times.append(next_time(preferences.windows, clock, other, clock.utc_ms))
        times.append(midnight(clock))  # daily usage resets then
        ahead_ms = now - clock.utc_ms
        moments += [time + ahead_ms for time in times if time is not None]
        self.ask_at = Millis(min([each for each in moments if each is not None and each > now]))


def _grown(before: float | None, count: float | None) -> float:
    """Return a counter's increase. One that fell has restarted from 0."""
    if before is None or count is None:
        return 0.0
    return count - before if count >= before else count
