"""The energy meter and energy ledger ports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Amount, Entry, Interval, Kind, Method


class MeterState(msgspec.Struct, frozen=True):
    """By which method was metered last, and why not by a better one: a sentence a method."""

    method: Method
    missing: tuple[str, ...] = ()


class EnergyMeter(Protocol):
    """What this machine draws, by the best method there is at each look."""

    def take(self, *, must: bool = False) -> Interval | None:
        """What was drawn since the last :class:`Interval` that this returned, or since it was made.

        ``None``: not yet; an external meter counts in steps, and its next is waited for, unless it
        ``must`` tell what it knows. Blocks; call it in a thread.
        """
        ...

    @property
    def state(self) -> MeterState:
        """How it did at the last look."""
        ...


class EnergyRow(msgspec.Struct, frozen=True):
    """One row of the ledger. What it is not kept by is ``None``: a day's row has no job, a job's
    may be over all days."""

    day: int | None
    kind: Kind
    method: Method
    amount: Amount
    job: JobId | None = None
    unit: int | None = None


class EnergyLedger(Protocol):
    """Energy by day, by job and by unit. Days are local dates, counted since 1970. All calls block
    and raise :class:`P2pfleetError`."""

    def add(self, day: int, entries: Sequence[Entry]) -> None:
        """Add lines to a day, durably, all or none; a job that the store does not know gets no row
        of its own."""
        ...

    def forget_before(self, day: int) -> None:
        """Let go of the units' rows (30 days) and the jobs' (400 days) that are too old on
        ``day``, and of the oldest of too many. Days are kept."""
        ...

    def days(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        """The rows of the days from ``since`` on, the oldest first; of one job, if named."""
        ...

    def jobs(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        """Sums of the days from ``since`` on by job and method, the last active job first."""
        ...

    def units(self, since: int, job: JobId, most: int) -> list[EnergyRow]:
        """The rows of a job's units from ``since`` on, at most ``most``, by number."""
        ...
