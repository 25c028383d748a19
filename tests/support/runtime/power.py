"""Fake nodes and a clock for the power controller and the traffic budget."""

from __future__ import annotations

from p2pfleet.core.effects import SetPaused
from p2pfleet.core.events import Event, PermissionChanged
from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.model.permission import Permission
from p2pfleet.runtime.power.traffic_budget import DayCount, TrafficBudget
from tests.runtime.signed_bodies import WALL_MS

MONDAY_MS = 1_767_571_200_000


class Node:
    """Whom the controller moves: what it was told, in order."""

    def __init__(self) -> None:
        self.told: list[SetPaused | Permission | int] = []
        self.units = 0

    def act(self, effect: SetPaused) -> None:
        self.told.append(effect)

    def set_share(self, percent: int) -> None:
        self.told.append(percent)

    async def tell(self, event: Event) -> None:
        assert isinstance(event, PermissionChanged)
        self.told.append(event.permission)

    @property
    def permission(self) -> Permission:
        return next(one for one in reversed(self.told) if isinstance(one, Permission))


class Host:
    """A clock and a store that outlive budgets."""

    def __init__(self) -> None:
        self.ms = 1_800_000_000_000
        self.stored = DayCount()
        self.writes = 0

    def monotonic_ms(self) -> int:
        return self.ms

    def wall_ms(self) -> int:
        return self.ms

    def load(self) -> DayCount:
        return self.stored

    def save(self, value: DayCount) -> None:
        self.stored = value
        self.writes += 1

    def budget(self, daily_mb: float | None = 100, **more: float) -> TrafficBudget:
        return TrafficBudget(self, self, Preferences(daily_mb=daily_mb, **more))  # type: ignore[arg-type]


class StandingClock:
    def monotonic_ms(self) -> int:
        return 0

    def wall_ms(self) -> int:
        return WALL_MS
