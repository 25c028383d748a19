"""The energy meter and energy ledger ports."""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Amount, Entry, Interval, Kind, Method


class MeterState(msgspec.Struct, frozen=True):
    """The method last used, and for each better method one sentence on why it is unavailable."""

    method: Method
    missing: tuple[str, ...] = ()


class EnergyMeter(Protocol):
    """Measures the machine's energy use by the best method available at each reading."""

    def take(self) -> Interval:
        """Return the measurements since the last interval. Blocks; call it in a thread."""
        ...

    @property
    def state(self) -> MeterState:
        """The state at the last reading."""
        ...


class EnergyRow(msgspec.Struct, frozen=True):
    """One row of the energy ledger. A field that the query does not group by is ``None``."""

    day: int | None
    kind: Kind
    method: Method
    amount: Amount
    job: JobId | None = None
    unit: int | None = None


class EnergyLedger(Protocol):
    """Energy by local day (since 1970), job and unit. Calls block and raise ``P2pfleetError``."""

    def add(self, day: int, entries: Sequence[Entry]) -> None:
        """Add entries to a day in one durable transaction. An unknown job gets no row."""
        ...

    def forget_before(self, day: int) -> None:
        """Prune unit rows (30 days), job rows (400 days) and any excess. Day rows stay."""
        ...

    def days(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        """Return the daily rows from ``since`` on, oldest first, optionally of one job."""
        ...

    def jobs(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        """Return sums by job and method from ``since`` on, most recently active job first."""
        ...

    def units(self, since: int, job: JobId, most: int) -> list[EnergyRow]:
        """Return up to ``most`` unit rows of a job from ``since`` on, by unit number."""
        ...
