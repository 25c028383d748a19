"""Sample the energy meter, attribute energy to units and update the energy ledger.

Samples are taken every ``tick_s`` seconds while units run, once a minute otherwise, and when a unit
starts after an idle spell. Each is one durable write, so a crash loses only the energy since the
last sample (or an external meter's last step). Metering errors never stop a unit.
"""

from __future__ import annotations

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

log = logging.getLogger(__name__)

IDLE_S: Final = 60.0
STOP_S: Final = 1.0
WAITING_MAX: Final = 8192
FORGET_EVERY: Final = 50_000

Around = Callable[[], Circumstances]
"""How things stand now; cheap, called in the main thread."""


def local_day(wall_ms: int) -> int:
    """The date on this machine's calendar, as days since 1970."""
    return (wall_ms // 1000 + time.localtime(wall_ms // 1000).tm_gmtoff) // 86_400


class Metering:
    """Who uses energy, and where it is written down; :meth:`run` must be running.

    ``around`` tells how things stand.
    """

    def __init__(
        self,
        meter: EnergyMeter,
        ledger: EnergyLedger,
        config: MeterConfig,
        clock: Clock,
        *,
        around: Around = lambda: UNKNOWN,
        disk: DiskWatch | None = None,
    ) -> None:
        self._meter = meter
        self._ledger = ledger
        self._config = config
        self._clock = clock
        self._around = around
        self._disk = disk or DiskWatch()
        self._accounts = Accounts()
        self._looking = trio.Lock()
        self._changed = trio.Event()
        self._waiting: dict[tuple[int, str, str, JobId | None, int | None], Entry] = {}
        self._looked_at = 0.0
        self._day: int | None = None
        self._added = 0
        self._total_uj = 0
        self._own_w = 0.0
        self._failed = False

    # ---- what units tell ---------------------------------------------------------------------

    def began(self, job: JobId, unit: int) -> int:
        """A unit begins to compute; returns what to name this run by. Cheap, never raises."""
        if not self._accounts.busy:
            self._changed.set()
        return self._accounts.began(job, unit, self._now())

    def ended(self, run: int, cpu_us: int | None) -> None:
        """A run has ended: with an output after ``cpu_us`` of processor time, or without."""
        self._accounts.ended(run, cpu_us, self._now())
        if self._accounts.full:
            self._changed.set()

    @property
    def meter(self) -> MeterState:
        """By which method was metered last."""
        return self._meter.state

    # ---- what the policy asks ----------------------------------------------------------------

    @property
    def own_power_w(self) -> float:
        """What this node drew between the last two looks, with what it kept awake."""
        return self._own_w

    @property
    def own_energy_kwh(self) -> float | None:
        """What this node has used since it started, with what it kept awake; ``None`` while it
        cannot be metered, for a count that stands still would never reach the owner's cap."""
        return None if self._failed else self._total_uj / UJ_A_KWH

    # ---- looking -----------------------------------------------------------------------------

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Meter until cancelled, and once more then."""
        self._looked_at = trio.current_time()
        task_status.started()
        try:
            while True:
                every_s = self._config.tick_s if self._accounts.busy else IDLE_S
                with trio.move_on_at(self._looked_at + every_s):
                    await self._changed.wait()
                self._changed = trio.Event()
                due = trio.current_time() >= self._looked_at + self._config.tick_s
                if due or self._accounts.full:
                    await self.look(must=self._accounts.full)
        finally:
            with trio.move_on_after(STOP_S, shield=True):
                await self.look(must=True)

    async def look(self, *, must: bool = False) -> None:
        """Bill what was used since the last look, durably; with an external meter perhaps later,
        unless it ``must``. Logs what goes wrong, raises nothing."""
        async with self._looking:
            await self._look(must)

    async def spent(self, job: JobId) -> tuple[int, bool]:
        """How much energy the units of a job took so far (microjoules), and whether all of it was
        measured. Raises :class:`P2pfleetError` when the ledger cannot be read."""
        await self.look(must=True)
        rows = await trio.to_thread.run_sync(self._ledger.jobs, 0, job)
        measured = all(row.method in MEASURED for row in rows)
        return sum(row.amount.energy_uj for row in rows), measured

    async def _look(self, must: bool) -> None:
        self._looked_at = trio.current_time()
        counted = False
        try:
            interval = await trio.to_thread.run_sync(lambda: self._meter.take(must=must))
            if interval is not None:
                around = self._around()
                entries = self._accounts.settle(interval, around, self._config, self._now())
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
            # While the disk takes nothing the units' own rows are given up, but no energy.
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
