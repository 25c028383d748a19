"""The telemetry port: sensor readings for the energy policy."""

from __future__ import annotations

from typing import Protocol

import msgspec

from p2pfleet.core.model.energy import Kept, Plan, Source, Tariff


class Listener(Protocol):
    """Whom sources tell what they hear. All calls are cheap, never raise, and come from the main
    thread; what cannot be is taken for something that nobody knows."""

    def say(self, name: str, value: float | bool | None, *, fresh: bool = True) -> None:
        """A sensor of :data:`p2pfleet.core.model.energy.KINDS` says ``value``, in its unit, or that
        it does not know.

        Not ``fresh``: it was said some time ago (a message that a broker had kept), and counts once
        its source gives a sign of life.
        """
        ...

    def alive(self, source: Source) -> None:
        """What the car, or the house, said until now still holds."""
        ...

    def tariff(self, tariff: Tariff) -> None:
        """Prices and carbon intensities to come, in place of all that this source said before."""
        ...

    def plan(self, plan: Plan | None) -> None:
        """The next trip, or that none is planned."""
        ...


class SourceValue(msgspec.Struct, frozen=True):
    """What one source last reported for a sensor, and how the policy uses it.

    ``age_s`` counts from the last message or heartbeat. It is ``None`` for a retained message that
    no heartbeat has confirmed, and for a price from a tariff. ``use`` is ``ok``, ``unused``,
    ``unknown``, ``stale``, ``unconfirmed``, ``overridden`` (by another source) or the code of the
    limit that the value violates.
    """

    sensor: str
    value: float | bool | None
    age_s: float | None
    use: str


class SourceState(msgspec.Struct, frozen=True):
    """How a source is doing: ``trouble`` is empty or a sentence on what happened, ``advice`` on
    what to do; ``sensors`` are the names of those that it has told of, ascending.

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
    """One source of sensors, tariffs or plans. It only listens: it never wakes a car, and never
    asks for a place or a route."""

    async def run(self, listener: Listener) -> None:
        """Tell ``listener`` what is heard, until cancelled. Connects again by itself, ever more
        slowly; nothing that comes from outside makes it raise."""
        ...

    @property
    def state(self) -> SourceState:
        """How it is doing now."""
        ...


class PolicyStateStore(Protocol):
    """Where what the energy policy has to remember is written down. Both block."""

    def load(self) -> Kept:
        """What was saved last. Raises :class:`P2pfleetError` if it is damaged."""
        ...

    def save(self, kept: Kept) -> None:
        """Keep this, durably. Raises :class:`P2pfleetError`."""
        ...
