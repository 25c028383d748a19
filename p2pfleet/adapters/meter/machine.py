"""Measure each interval with the best available method; methods are never mixed in one.

Every source is sampled every time, so a fallback has a baseline when a better source fails.
"""

import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil

from p2pfleet.adapters.meter.battery import BatteryPower
from p2pfleet.adapters.meter.rapl import POWERCAP, Rapl
from p2pfleet.core.model.metering import Interval, Method
from p2pfleet.ports.meter import MeterState
from p2pfleet.system.batteries import POWER_SUPPLY
from p2pfleet.system.clocks import awake_s, elapsed_ns
from p2pfleet.system.cpu_time import own_cpu_s


class CpuSeconds(NamedTuple):
    """Since the machine and the node started: ``own`` of this process, its descendants, and those
    of them that have ended; ``busy`` of everybody, over all threads of the processor."""

    own: float
    busy: float


def cpu_seconds() -> CpuSeconds:
    """Both, now."""
    every = psutil.cpu_times()
    # The time of guests stands in user and nice already; what a host took was not ours.
    busy = sum(getattr(every, name, 0.0) for name in ("user", "nice", "system", "irq", "softirq"))
    return CpuSeconds(own_cpu_s(), busy)


def threads() -> int:
    """How many threads the processor has."""
    return os.cpu_count() or 1


def clocks() -> tuple[float, float]:
    """Seconds for which the machine ran, and the same with those in which it was suspended."""
    return awake_s(), elapsed_ns() / 1e9


class MachineMeter:
    """The port ``EnergyMeter``. Calls come from one thread at a time."""

    def __init__(
        self,
        rapl: Rapl,
        battery: BatteryPower,
        cpu: Callable[[], CpuSeconds] = cpu_seconds,
        clock: Callable[[], tuple[float, float]] = clocks,
        threads: int = 1,
    ) -> None:
        self._rapl, self._battery = rapl, battery
        self._cpu, self._clock, self._threads = cpu, clock, threads
        self._at, self._at_asleep_too = clock()
        self._used = cpu()
        self._lock = threading.Lock()
        self._state = MeterState("calibrated", self._missing())

    @property
    def state(self) -> MeterState:
        return self._state

    def take(self) -> Interval:
        with self._lock:
            at, at_asleep_too = self._clock()
            span_s = max(0.0, at - self._at)
            used = self._cpu()
            method, machine_uj = self._drawn(span_s)
            # Of what was counted while the machine slept, nothing was ours.
            slept_s = max(0.0, at_asleep_too - self._at_asleep_too - span_s)
            if machine_uj is not None and slept_s > 1.0:
                machine_uj = round(machine_uj * span_s / (span_s + slept_s))
            own = max(0.0, used.own - self._used.own)
            interval = Interval(
                method=method,
                span_s=span_s,
                machine_uj=machine_uj,
                own_cpu_s=own,
                busy_cpu_s=max(own, used.busy - self._used.busy),
                threads=self._threads,
                on_battery=self._battery.on_battery,
            )
            self._at, self._at_asleep_too, self._used = at, at_asleep_too, used
            self._state = MeterState(method, self._missing())
            return interval

    def _drawn(self, span_s: float) -> tuple[Method, int | None]:
        found: list[tuple[Method, int | None]] = [
            ("rapl", self._rapl.take_uj()),
            ("battery", self._battery.take_uj(span_s)),
        ]
        return next((each for each in found if each[1] is not None), ("calibrated", None))

    def _missing(self) -> tuple[str, ...]:
        return tuple(source.missing for source in (self._rapl, self._battery) if source.missing)


def open_meter(*, powercap: Path = POWERCAP, power_supply: Path = POWER_SUPPLY) -> MachineMeter:
    """Return the meter of this machine. Reads a few files; raises nothing."""
    return MachineMeter(Rapl(powercap), BatteryPower(power_supply), threads=threads())
