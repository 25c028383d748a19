"""Keep the readings of a trial, put them into words, and judge them by the energy policy."""

import time

from p2pfleet.adapters.store import PolicyStateFile
from p2pfleet.adapters.telemetry.car_search import PRODUCTS
from p2pfleet.adapters.telemetry.machine import MachineSource
from p2pfleet.adapters.telemetry.mqtt import MqttSource
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.energy import KINDS, Plan, Sensors, Source, Tariff, Used, hear, plausible
from p2pfleet.core.rules.energy.battery import PLAN_LAPSES_MS
from p2pfleet.core.rules.energy.messages import because, duration
from p2pfleet.core.rules.energy.missing_sensors import HARMLESS
from p2pfleet.core.rules.energy.policy import judge
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Past, Situation, Solar, Verdict
from p2pfleet.core.rules.energy.supply import surplus_w
from p2pfleet.core.rules.energy.week import day_of, first_trip, next_departure
from p2pfleet.node.car.labels import LABELS, value_text
from p2pfleet.node.telemetry_setup import OWN_SENSORS, tells
from p2pfleet.ports.replies.car import ValueView
from p2pfleet.runtime.clock import SystemClock, local_clock
from p2pfleet.system.desktop.programs import RunningPrograms


class Heard:
    """A listener that keeps each sensor's last value, retained or not."""

    def __init__(self) -> None:
        self._values: dict[str, float | bool | None] = {}
        self._first_at: float | None = None
        self.is_live = False
        self.trip: Plan | None = None

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        """Keep a value."""
        self._values[name] = value
        self._first_at = self._first_at or time.monotonic()
        # A profile also repeats "asleep" by itself, which is no sign of life.
        self.is_live |= fresh and name != "is_awake"

    def alive(self, source: Source) -> None:
        """Note a heartbeat."""
        self.is_live = True

    def tariff(self, tariff: Tariff) -> None:
        """Ignore a forecast; no broker has one."""

    def plan(self, plan: Plan | None) -> None:
        """Keep the next trip."""
        self.trip = plan

    def has_settled(self, after_s: float) -> bool:
        """Whether the first message arrived at least ``after_s`` ago."""
        return self._first_at is not None and time.monotonic() - self._first_at >= after_s

    def known(self) -> dict[str, float | bool]:
        """Return the values that the policy would believe."""
        values = self._values.copy()  # saving reads them in another thread
        return {
            n: value for n, value in values.items() if value is not None and plausible(n, value)
        }

    def unknown(self) -> frozenset[str]:
        """Return the sensors that were reported without a usable value."""
        return frozenset(self._values.keys() - self.known().keys())


def told_by_others(config: NodeConfig, source: MqttSource) -> frozenset[str]:
    """Return the sensors of the sources that a trial of ``source`` does not listen to."""
    others = (s for s in config.sources if s is not source and not isinstance(s, MachineSource))
    return frozenset[str]().union(*map(tells, others))


def values_of(heard: Heard) -> list[ValueView]:
    """Describe each known value."""
    known = heard.known()
    return [
        {"sensor": sensor, "name": name, "text": value_text(sensor, known[sensor])}
        for sensor, (name, _) in LABELS.items()
        if sensor in known
    ]


def outlook(
    config: NodeConfig, source: MqttSource, car: Heard, machine: Heard
) -> tuple[bool | None, str]:
    """Return whether the car would compute now (``None``: not known), and a sentence on that."""
    name = PRODUCTS[source.profile].name
    if not car.has_settled(0):
        return None, f"Nothing from {name} has arrived, so the node stays paused until it does."
    untried = told_by_others(config, source)
    verdicts = _verdicts(config, car, machine)
    against = [v for v in verdicts if not (v.missing and untried.intersection(v.reason.sensors))]
    if against:
        reasons = [one for one in against if not one.missing] or against
        listed = "; ".join(dict.fromkeys(because(one.reason) for one in reasons))
        return False, f"It would not compute now: {listed}."
    if verdicts:
        return None, f"By {name}'s values it would compute now, if your other sources allow it."
    if not car.is_live:
        return None, (
            f"By the values that the broker has kept, it would compute now. The node first waits "
            f"for a new message from {name}."
        )
    wait = (
        f", after a wait of up to {duration(config.energy.dwell_s)}"
        if config.energy.dwell_s
        else ""
    )
    return True, f"It would compute now{wait}."


def _verdicts(config: NodeConfig, car: Heard, machine: Heard) -> tuple[Verdict, ...]:
    clock, energy = local_clock(SystemClock()), config.energy
    # These need a running node. Its stored usage and the owner's pause are read instead.
    unmeasured = {name: HARMLESS[name] for name in (*OWN_SENSORS, "others_cpu_pct")}
    values, sensors = unmeasured | machine.known() | car.known(), Sensors()
    for name in KINDS.keys() & values.keys():
        sensors = hear(sensors, name, values[name], clock.now)
    readings = Readings(sensors, round(energy.stale_after_s * 1000), clock.now)
    kept = PolicyStateFile(config.data_dir).load()
    listed = energy.pause_for_programs
    past = Past(
        solar=Solar((surplus_w(readings) or 0.0) >= energy.solar_enable_w),
        used=kept.used if kept.used.day == day_of(clock.utc_ms, clock) else Used(),
        program=next(iter(RunningPrograms().find(listed)), "") if listed else "",
    )
    trip = first_trip(next_departure(config.departures, clock, PLAN_LAPSES_MS), car.trip)
    return judge(Situation(readings, energy, clock, past, trip, Tariff(), kept.order)).verdicts
