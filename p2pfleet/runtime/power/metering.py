"""Sample the energy meter, attribute energy to units and update the energy ledger.

Samples are taken every ``tick_s`` seconds while units run, once a minute otherwise, and when a unit
starts after an idle spell. Each is one durable write, so a crash loses only the energy since the
last sample. Metering errors never stop a unit.
"""

import logging
import time
from collections.abc import Callable
from typing import Any, Final

import trio

from p2pfleet.core.errors import DiskTrouble, P2pfleetError
from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.model.metering import (
    MEASURED,
    UJ_A_KWH,
    UNKNOWN,
    Circumstances,
    Entry,
    MeterConfig,
)
from p2pfleet.core.state.energy.metering import Accounts
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.meter import EnergyLedger, EnergyMeter, MeterState
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.power.execution_log import ExecutionLog

log = logging.getLogger(__name__)

IDLE_S: Final = 60.0
STOP_S: Final = 1.0
WAITING_MAX: Final = 8192
FORGET_EVERY: Final = 50_000

Around = Callable[[], Circumstances]
"""Returns the current source of energy. It must be cheap: the main thread calls it."""


def local_day(wall_ms: int) -> int:
    """Return the local date as days since 1970."""
    return (wall_ms // 1000 + time.localtime(wall_ms // 1000).tm_gmtoff) // 86_400


class Metering:
    """Attributes metered energy to units and stores it. :meth:`run` must be running."""

    def __init__(
        self,
        meter: EnergyMeter,
        ledger: EnergyLedger,
        config: MeterConfig,
        clock: Clock,
        *,
        around: Around = lambda: UNKNOWN,
        disk: DiskWatch | None = None,
        executions: ExecutionLog | None = None,
    ) -> None:
        self._meter = meter
        self._ledger = ledger
        self._config = config
        self._clock = clock
        self._around = around
        self._disk = disk or DiskWatch()
        self._executions = executions
        self._accounts = Accounts()
        self._sampling = trio.Lock()
        self._changed = trio.Event()
        self._waiting: dict[tuple[int, str, str, JobId | None, int | None], Entry] = {}
        self._sampled_at = 0.0
        self._day: int | None = None
        self._added = 0
        self._total_uj = 0
        self._own_w = 0.0
        self._failed = False

    # ---- input from the executor --------------------------------------------------------------

    def began(self, job: JobId, unit: int, threads: int = 1) -> int:
        """Record that a unit starts computing, and return the run's id. Cheap; never raises."""
        if not self._accounts.busy:
            self._changed.set()
        run = self._accounts.began(job, unit, self._now(), threads)
        if self._executions is not None:
            self._executions.began(run, job, unit)
        return run

    def ended(self, run: int, cpu_us: int | None) -> None:
        """Record the end of a run. ``cpu_us`` is ``None`` if it gave no output."""
        self._accounts.ended(run, cpu_us, self._now())
        if self._executions is not None:
            self._executions.ended(run, cpu_us is not None)
        if self._accounts.full:
            self._changed.set()

    @property
    def meter(self) -> MeterState:
        """The meter's state, with the method of its last sample."""
        return self._meter.state

    # ---- output to the energy policy ----------------------------------------------------------

    @property
    def own_power_w(self) -> float:
        """This node's power between the last two samples, including what it kept awake."""
        return self._own_w

    @property
    def own_energy_kwh(self) -> float | None:
        """This node's energy since its start, including what it kept awake.

        It is ``None`` while metering fails, because a frozen total would never reach the owner's
        cap.
        """
        return None if self._failed else self._total_uj / UJ_A_KWH

    # ---- sampling -----------------------------------------------------------------------------

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Sample until cancelled, and once more at the end."""
        self._sampled_at = trio.current_time()
        task_status.started()
        try:
            while True:
                every_s = self._config.tick_s if self._accounts.busy else IDLE_S
                with trio.move_on_at(self._sampled_at + every_s):
                    await self._changed.wait()
                self._changed = trio.Event()
                due = trio.current_time() >= self._sampled_at + self._config.tick_s
                if due or self._accounts.full:
                    await self.sample()
        finally:
            with trio.move_on_after(STOP_S, shield=True):
                await self.sample()

    async def sample(self) -> None:
        """Take a sample and store the energy used since the last. Errors are logged, not raised."""
        async with self._sampling:
            await self._sample()

    async def spent(self, job: JobId) -> tuple[int, bool]:
        """Return a job's microjoules so far, and whether all of them were measured.

        Raises:
            P2pfleetError: The ledger cannot be read.
        """
        await self.sample()
        rows = await trio.to_thread.run_sync(self._ledger.jobs, 0, job)
        measured = all(row.method in MEASURED for row in rows)
        return sum(row.amount.energy_uj for row in rows), measured

    async def _sample(self) -> None:
        self._sampled_at = trio.current_time()
        counted = False
        try:
            interval = await trio.to_thread.run_sync(self._meter.take)
            entries = self._accounts.settle(interval, self._around(), self._config, self._now())
            self._count(entries, interval.span_s)
            counted, self._failed = True, False
            if self._waiting:
                await self._write()
        except DiskTrouble as error:
            self._disk.report(error)
        except P2pfleetError as error:
            log.warning("cannot save the latest energy readings: %s", error)
            self._waiting.clear()
        except Exception:
            self._failed = not counted
            log.exception("unexpected error in metering")

    def _count(self, entries: list[Entry], span_s: float) -> None:
        day = local_day(self._clock.wall_ms())
        used_uj = 0
        for entry in entries:
            used_uj += entry.amount.energy_uj
            # If the disk fails for long, merge the per-unit rows; the totals stay right.
            unit = entry.unit if len(self._waiting) < WAITING_MAX else None
            key = day, entry.kind, entry.method, entry.job, unit
            known = self._waiting.get(key)
            amount = entry.amount if known is None else known.amount + entry.amount
            self._waiting[key] = Entry(entry.kind, entry.method, amount, entry.job, unit)
        self._total_uj += used_uj
        self._own_w = used_uj / 1_000_000 / span_s if span_s > 0 else 0.0

    async def _write(self) -> None:
        days = sorted({key[0] for key in self._waiting})
        for day in days:
            entries = {key: entry for key, entry in self._waiting.items() if key[0] == day}
            await trio.to_thread.run_sync(self._ledger.add, day, list(entries.values()))
            for key in entries:
                del self._waiting[key]
            self._added += len(entries)
        if self._day != days[-1] or self._added >= FORGET_EVERY:
            self._day, self._added = days[-1], 0
            await trio.to_thread.run_sync(self._ledger.forget_before, days[-1])

    def _now(self) -> Millis:
        return Millis(self._clock.monotonic_ms())
