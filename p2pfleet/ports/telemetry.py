"""The telemetry port: sensor readings for the energy policy."""

from typing import Protocol

import msgspec

from p2pfleet.core.model.energy import Kept, Plan, Source, Tariff


class Listener(Protocol):
    """Receives readings from sources, on the main thread. Calls are cheap and never raise. An
    implausible value counts as unknown.
    """

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        """Report the value of a sensor in ``model.energy.KINDS``; ``None`` is unknown.

        A value that is not ``fresh`` (a retained message) counts from the source's next heartbeat.
        """
        ...

    def alive(self, source: Source) -> None:
        """Report a heartbeat: the source's earlier readings are still current."""
        ...

    def tariff(self, tariff: Tariff) -> None:
        """Replace this source's forecast of prices and carbon intensities."""
        ...

    def plan(self, plan: Plan | None) -> None:
        """Report the next trip, or that none is planned."""
        ...


class SourceValue(msgspec.Struct, frozen=True):
    """What one source last reported for a sensor, and how the policy uses it.

    ``age_s`` counts from the last message or heartbeat. It is ``None`` for a retained message that
    no heartbeat has confirmed, and for a price from a tariff. ``use`` is ``ok``, ``unused``,
    ``unknown``, ``stale``, ``unconfirmed``, ``overridden`` (by another source) or the code of the
    limit that the value violates.
    """

    sensor: str
    value: int | float | bool | None
    age_s: float | None
    use: str


class SourceState(msgspec.Struct, frozen=True):
    """A source's status: ``trouble`` and ``advice`` are sentences, ``sensors`` those it reported.

    ``hints`` says what to do if the policy lacks a sensor. The controller keeps those that apply,
    and fills in ``values``.
    """

    name: str
    connected: bool
    trouble: str = ""
    advice: str = ""
    sensors: tuple[str, ...] = ()
    hints: dict[str, str] = {}
    values: tuple[SourceValue, ...] = ()


class Telemetry(Protocol):
    """A passive source of readings, tariffs or plans. It never wakes a car or asks its location."""

    async def run(self, listener: Listener) -> None:
        """Feed ``listener`` until cancelled. Reconnects with back-off; bad input never raises."""
        ...

    @property
    def state(self) -> SourceState:
        """The source's current status."""
        ...


class PolicyStateStore(Protocol):
    """Storage for the energy policy's state. Both methods block."""

    def load(self) -> Kept:
        """Return the saved state. Raises :class:`P2pfleetError` if it is damaged."""
        ...

    def save(self, kept: Kept) -> None:
        """Save the state durably. Raises :class:`P2pfleetError`."""
        ...
