"""Evaluate the energy policy on every change and enforce its decision.

The controller keeps the latest sensor readings and manual orders. A decision takes a tenth of a
millisecond and is made at most once per loop iteration. Children are frozen or killed at once,
before the core releases its claims, so stopping never waits for the disk.
"""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

import msgspec
import trio

from p2pfleet.core.effects import SetPaused
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import Event, PermissionChanged
from p2pfleet.core.model.energy import (
    KINDS,
    Decision,
    Departure,
    Kept,
    Order,
    Plan,
    Preferences,
    Reason,
    Sensors,
    Source,
    Tariff,
    hear,
    recall,
)
from p2pfleet.core.model.energy import Clock as LocalClock
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.metering import Circumstances
from p2pfleet.core.model.permission import FREE, Permission
from p2pfleet.core.rules.energy.battery import PLAN_LAPSES_MS
from p2pfleet.core.rules.energy.messages import because
from p2pfleet.core.rules.energy.policy import judge, open_until, permission
from p2pfleet.core.rules.energy.readings import AHEAD_MS, Readings
from p2pfleet.core.rules.energy.situation import Outlook, Past, Situation, Verdict
from p2pfleet.core.rules.energy.week import first_trip, next_departure
from p2pfleet.core.state.energy.metering import circumstances
from p2pfleet.core.state.energy.policy import Energy
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.energy import DecisionRecord, PolicyLimit, ReadingView
from p2pfleet.ports.telemetry import Listener, PolicyStateStore, SourceState, Telemetry
from p2pfleet.runtime.clock import local_clock
from p2pfleet.runtime.power.source_report import Report, source_report
from p2pfleet.runtime.power.traffic_budget import TrafficBudget
from p2pfleet.system.clocks import reload_time_zone

log = logging.getLogger(__name__)

FINISHING_S = 0.5
SAVE_EVERY_MS = 60_000
LOCAL_TIME_S = 30.0
"""Seconds between decisions while the policy depends on local time, which can be changed."""
UNSEEN_S = 90.0
"""The most computing that the stored energy count lacks: sampling, reporting and saving lag."""
PROGRAMS_S = 3.0
"""Seconds between looks for the programs that the owner has listed."""
RECENT = 64
RESTART_S = 60.0
"""Seconds before a source that raised an unexpected exception is restarted."""


class Actuator(Protocol):
    """The part of the executor that the controller drives directly, without the core."""

    def act(self, effect: SetPaused) -> None:
        """Freeze, thaw or kill children immediately."""
        ...

    def set_share(self, percent: int) -> None:
        """Let children compute ``percent`` of the time."""
        ...


class Recording(Listener, Protocol):
    """Records the readings of all sources."""

    async def run(self) -> None:
        """Write until cancelled, then flush."""
        ...


class Reporting(Protocol):
    """An external connection whose health is shown to the owner."""

    @property
    def state(self) -> SourceState:
        """The connection's current health."""
        ...


class PowerController:
    """Applies the energy policy to the readings of ``sources`` and the owner's orders.

    Args:
        clock: The policy's clock. In a replay it runs ``rate`` times as fast as real time.
        tell: Passes a changed permission to the core.
        units: Counts the units in progress.
        store: Stores the owner's order and the energy used.
        node_clock: The core's clock, if it is not ``clock``.
        heard: Receives a copy of every reading.
        traffic: Follows the traffic limits, and says when they leave no room for work.
        running: Returns those of some programs that run. It may block.
    """

    def __init__(
        self,
        preferences: Preferences,
        sources: Sequence[Telemetry],
        clock: Clock,
        *,
        actuator: Actuator,
        tell: Callable[[Event], Awaitable[None]],
        units: Callable[[], int],
        store: PolicyStateStore,
        departures: Sequence[Departure] = (),
        rate: float = 1.0,
        node_clock: Clock | None = None,
        heard: Recording | None = None,
        traffic: TrafficBudget | None = None,
        running: Callable[[Sequence[str]], Sequence[str]] = lambda _: (),
    ) -> None:
        self._running, self._program = running, ""
        self._looking, self._reconfigured = trio.Lock(), trio.Event()
        self._traffic = traffic
        self._peak_w = 0.0
        self.preferences = preferences
        self.sensors = Sensors()
        self.decision = Decision("run", 100, Reason("free"), True)
        self.order = Order()
        self._sources = list(sources)
        self._listeners = [_SensorListener(self, heard) for _ in sources]
        self._recording = heard
        self._clock = clock
        self._node_clock = node_clock or clock
        self._rate = rate
        self._actuator = actuator
        self._tell = tell
        self._units = units
        self._store = store
        self._departures = tuple(departures)
        self._energy = Energy()
        self._permission = FREE
        self._share_pct = 100
        self._saved = Kept()
        self._saved_at: int | None = None
        self.recent: deque[DecisionRecord] = deque(maxlen=RECENT)
        self._dirty = trio.Event()
        self.decided = trio.Event()
        self.house: Reporting | None = None
        self._nursery: trio.Nursery | None = None

    @property
    def permission(self) -> Permission:
        """What the last decision allows."""
        return self._permission

    @property
    def sources(self) -> list[SourceState]:
        """The state of each source, followed by that of the Home Assistant device, if any."""
        situation, verdicts = self._judged()
        lacking = verdicts if self.decision.reason.code in ("stale", "unheard") else ()
        found = [
            source_report(
                source.state, listener.reports, listener.prices, situation, verdicts, lacking
            )
            for source, listener in zip(self._sources, self._listeners, strict=True)
        ]
        return found if self.house is None else [*found, self.house.state]

    def limits(self) -> list[PolicyLimit]:
        """List every limit that is against computing now, the strongest first."""
        return [
            {
                "code": verdict.reason.code,
                "preference": verdict.reason.preference,
                "sensors": list(verdict.way.sensors),
                "text": because(verdict.reason),
            }
            for verdict in self._judged()[1]
        ]

    def _judged(self) -> tuple[Situation, tuple[Verdict, ...]]:
        """Evaluate the limits without changing the policy's state."""
        clock, energy = local_clock(self._clock), self._energy
        readings = Readings(self.sensors, round(self.preferences.stale_after_s * 1000), clock.now)
        now = self._units(), self._outlook(), self._program
        past = Past(energy.latched, energy.solar, energy.used, *now)
        situation = Situation(
            readings, self.preferences, clock, past, self._plan(clock), self._tariff(), self.order
        )
        return situation, judge(situation).verdicts

    def _outlook(self) -> Outlook | None:
        if self._traffic is None:
            return None
        return Outlook(self._traffic.spent, self._peak_w * UNSEEN_S / 3_600_000)

    def _plan(self, clock: LocalClock) -> Plan | None:
        weekly = next_departure(self._departures, clock, PLAN_LAPSES_MS)
        return first_trip(weekly, *(listener.trip for listener in self._listeners))

    def heard_s(self) -> dict[str, float]:
        """Return the seconds since each reporting sensor was last confirmed."""
        readings = Readings(self.sensors, 0, self.now())
        silent = {name: readings.silent_ms((name,)) for name in KINDS}
        return {name: each / 1000 for name, each in silent.items() if each is not None}

    def readings(self) -> dict[str, ReadingView]:
        """Each known sensor's last value, its age, and whether it is too old to count.

        A price from a tariff has no age.
        """
        found: dict[str, ReadingView] = {}
        for name, age_s in self.heard_s().items():
            stale = age_s >= self.preferences.stale_after_s
            found[name] = {
                "value": getattr(self.sensors, name).value,
                "age_s": age_s,
                "stale": stale,
            }
        now = self.circumstances()
        for name in ("price_per_kwh", "carbon_g_per_kwh"):
            value = getattr(now, name)
            if value is not None and (name not in found or found[name]["stale"]):
                found[name] = {"value": value, "age_s": None, "stale": False}
        return found

    def circumstances(self) -> Circumstances:
        """Return what is known about the current source of energy."""
        return circumstances(
            self.sensors,
            self._tariff(),
            self.now(),
            self._clock.wall_ms(),
            stale_ms=round(self.preferences.stale_after_s * 1000),
            keeps_awake=self.decision.action != "pause" and not self.preferences.never_wake_vehicle,
        )

    def _tariff(self) -> Tariff:
        """Merge tariffs: prices and carbon each come from the first source that has them."""
        tariffs = [listener.prices for listener in self._listeners]
        price = next((tariff.price for tariff in tariffs if tariff.price), ())
        carbon = next((tariff.carbon for tariff in tariffs if tariff.carbon), ())
        return Tariff(price, carbon)

    # ---- input --------------------------------------------------------------------------------

    def others_report(self, listener: _SensorListener, source: Source) -> bool:
        """Whether any other listener has readings of ``source``, such as the car."""
        return any(other.of(source) for other in self._listeners if other is not listener)

    def mark_dirty(self) -> None:
        """Schedule a new decision."""
        self._dirty.set()

    def now(self) -> Millis:
        """Read the policy's monotonic clock."""
        return Millis(self._clock.monotonic_ms())

    async def take_order(self, kind: str, for_ms: int | None = None) -> Decision:
        """Apply and save the owner's order, and return the new decision.

        ``kind`` is ``auto``, ``pause`` or ``finish``. It holds for ``for_ms``, or until the next.
        """
        until_ms = None if for_ms is None else self._clock.wall_ms() + for_ms
        self.order = msgspec.convert({"kind": kind, "until_ms": until_ms}, Order)
        await self._decide()
        self.mark_dirty()  # the loop's next deadline may be earlier now
        await self._save()
        return self.decision

    async def reconfigure(
        self, preferences: Preferences, departures: Sequence[Departure], added: Sequence[Telemetry]
    ) -> None:
        """Obey new preferences from now on, and start the sources that they need in addition."""
        assert self._nursery is not None, "the controller runs"
        self.preferences, self._departures = preferences, tuple(departures)
        self._reconfigured.set()
        await self._look_for_programs()
        for source in added:
            self._sources.append(source)
            self._listeners.append(_SensorListener(self, self._recording))
            self._nursery.start_soon(_listen, source, self._listeners[-1])
        # The dwell time only damps sensors: the owner's own change takes effect at once.
        self._energy.recent, self._energy.action, self._share_pct = [], None, 0
        await self._decide()
        self.mark_dirty()

    # ---- the loop ----------------------------------------------------------------------------

    async def load(self) -> None:
        """Restore the owner's order and the energy used. Raises :class:`P2pfleetError`."""
        kept = await trio.to_thread.run_sync(self._store.load)
        self.order, self._energy, self._saved = kept.order, Energy(used=kept.used), kept
        self._saved_at = self.now()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Decide, and listen to all sources, until cancelled."""
        await self._look_for_programs()
        await self._decide()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for source, listener in zip(self._sources, self._listeners, strict=True):
                nursery.start_soon(_listen, source, listener)
            if self._recording is not None:
                nursery.start_soon(self._recording.run)
            if self._traffic is not None:
                nursery.start_soon(self._watch_traffic, self._traffic)
            nursery.start_soon(self._watch_programs)
            task_status.started()
            while True:
                await self._wait()
                await self._decide()
                if self._saved_at is None or self.now() - self._saved_at >= SAVE_EVERY_MS:
                    try:
                        await self._save()
                    except P2pfleetError as error:
                        log.warning("cannot save today's energy use: %s", error)

    async def _watch_traffic(self, traffic: TrafficBudget) -> None:
        while True:
            self.mark_dirty()
            await traffic.changed()

    async def _watch_programs(self) -> None:
        while True:
            while not self.preferences.pause_for_programs:
                self._reconfigured = trio.Event()
                await self._reconfigured.wait()
            await trio.sleep(PROGRAMS_S)
            await self._look_for_programs()

    async def _look_for_programs(self) -> None:
        async with self._looking:
            listed = self.preferences.pause_for_programs
            found = await trio.to_thread.run_sync(self._running, listed) if listed else ()
        if (program := next(iter(found), "")) != self._program:
            self._program = program
            self.mark_dirty()

    async def _wait(self) -> None:
        deadline = self._energy.deadline()
        seconds = math.inf
        if deadline is not None:
            seconds = max(0, deadline - self.now()) / 1000 / self._rate
        if self.decision.reason.code == "finishing":  # nothing signals the end of a unit
            seconds = min(seconds, FINISHING_S)
        if self.preferences.windows or self._departures:
            seconds = min(seconds, LOCAL_TIME_S)
        with trio.move_on_after(seconds):
            await self._dirty.wait()
        self._dirty = trio.Event()

    async def _decide(self) -> None:
        reload_time_zone()
        clock = local_clock(self._clock)
        readings = Readings(self.sensors, round(self.preferences.stale_after_s * 1000), clock.now)
        self._peak_w = max(self._peak_w, readings.number("own_power_w") or 0.0)
        if self._traffic is not None:
            network = readings.flag("is_metered"), readings.flag("is_on_wifi")
            self._traffic.follow(self.preferences, *network)
        plan = self._plan(clock)
        self.decision = self._energy.decide(
            self.sensors,
            self.preferences,
            clock,
            plan=plan,
            tariff=self._tariff(),
            order=self.order,
            units=self._units(),
            outlook=self._outlook(),
            program=self._program,
        )
        self._note(clock.utc_ms)
        ends_at: Millis | None = None
        until_ms = open_until(self.preferences, clock, plan)
        if until_ms is not None:
            ahead_ms = (until_ms - clock.utc_ms) / self._rate
            ends_at = Millis(self._node_clock.monotonic_ms() + round(ahead_ms))
        self.decided.set()
        self.decided = trio.Event()
        await self._obey(permission(self.decision, ends_at), self.decision.share_pct)

    def _note(self, utc_ms: int) -> None:
        """Append the decision to ``recent`` if it differs from the last."""
        made = self.decision
        new = made.action, made.share_pct, made.reason.code
        last = self.recent[-1] if self.recent else None
        if last is None or (last.action, last.share_pct, last.code) != new:
            self.recent.append(DecisionRecord(utc_ms, *new))

    async def _obey(self, allowed: Permission, share_pct: int) -> None:
        before = self._permission
        if _same(before, allowed) and share_pct == self._share_pct:
            return
        self._permission = allowed
        if allowed.action not in ("run", before.action):
            self._actuator.act(SetPaused(True, kill=allowed.action == "leave"))
        if share_pct and share_pct != self._share_pct:
            self._share_pct = share_pct
            self._actuator.set_share(share_pct)
        if not _same(before, allowed):
            await self._tell(PermissionChanged(allowed))

    async def _save(self) -> None:
        self._saved_at = self.now()
        kept = Kept(self.order, self._energy.used)
        if kept != self._saved:
            await trio.to_thread.run_sync(self._store.save, kept)
            self._saved = kept


class _SensorListener:
    """Receives the readings of one source. ``reports`` holds the last for each sensor."""

    def __init__(self, controller: PowerController, heard: Listener | None) -> None:
        self._controller = controller
        self._heard = heard
        self.reports: dict[str, Report] = {}
        self.prices = Tariff()
        self.trip: Plan | None = None

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        """Record a sensor's value."""
        controller = self._controller
        before, now = controller.sensors, controller.now()
        last = self.reports.get(name)
        held = getattr(before, name)
        if fresh and held is not None and held.at > now:
            now = held.at
        if fresh and last is not None and last.at == now and last.value != value:
            # One source's messages are ordered, so its later value wins within a millisecond too.
            now = Millis(min(now + 1, controller.now() + AHEAD_MS))
        self.reports[name] = Report(value, now if fresh else None)
        controller.sensors = (hear if fresh else recall)(before, name, value, now)
        if controller.sensors is not before:
            controller.mark_dirty()
        if self._heard is not None:
            self._heard.say(name, value, fresh=fresh)

    def alive(self, source: Source) -> None:
        """Handle a heartbeat, which confirms this source's readings.

        If another source reports on the same car or house, it may be lost, so its readings must
        still go stale.
        """
        if self._controller.others_report(self, source):
            for name, value in self.of(source).items():
                self.say(name, value)
            return
        controller, now = self._controller, self._controller.now()
        for name, value in self.of(source).items():
            self.reports[name] = Report(value, max(now, self.reports[name].at or now))
        if source == "car":
            controller.sensors = msgspec.structs.replace(controller.sensors, car_alive_at=now)
        elif source == "house":
            controller.sensors = msgspec.structs.replace(controller.sensors, house_alive_at=now)
        controller.mark_dirty()
        if self._heard is not None:
            self._heard.alive(source)

    def of(self, source: Source) -> dict[str, float | bool]:
        """Return this source's values for the car, the house or the machine."""
        return {
            name: report.value
            for name, report in self.reports.items()
            if report.value is not None and KINDS[name].source == source
        }

    def tariff(self, tariff: Tariff) -> None:
        """Record future prices and carbon intensities."""
        self.prices = tariff
        self._controller.mark_dirty()
        if self._heard is not None:
            self._heard.tariff(tariff)

    def plan(self, plan: Plan | None) -> None:
        """Record the next trip."""
        self.trip = plan
        self._controller.mark_dirty()
        if self._heard is not None:
            self._heard.plan(plan)


async def _listen(source: Telemetry, listener: _SensorListener) -> None:
    """Run a source, and restart it after a failure.

    Meanwhile its readings go stale, which pauses a node that depends on them.
    """
    while True:
        try:
            await source.run(listener)
        except Exception:
            log.exception("unexpected error in the telemetry source %s", source.state.name)
        await trio.sleep(RESTART_S)


def _same(one: Permission, other: Permission) -> bool:
    """Whether two permissions are equal, ignoring a drift of under a second in ``ends_at``."""
    if (one.ends_at is None) != (other.ends_at is None):
        return False
    near = one.ends_at is None or other.ends_at is None or abs(one.ends_at - other.ends_at) < 1_000
    kept = msgspec.structs.replace(other, ends_at=one.ends_at)
    return near and one == kept
