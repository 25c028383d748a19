"""Enforce the owner's CPU share and pauses by freezing children.

All busy children run and stop together, leaving the machine idle in between. An allowance of
computing time shrinks by ``1 - share`` per second while any child runs and grows by ``share`` per
second otherwise, up to one period's worth. When it is empty, children are frozen until it is full.
Short units therefore gain nothing, and a late wake-up is offset by a longer rest.

The period is half a second. A one percent share still gets five milliseconds, more than a kernel
tick; the signals and wake-ups cost nothing measurable; and no rest looks like a hung child.
"""

import math
from typing import Any

import trio

from p2pfleet.ports.sandbox import SandboxJob

PERIOD_S = 0.5
_DEBT_MAX_S = 5.0
_CLOCK_ERROR_S = 1e-6


class Governor:
    """Freezes and thaws the children registered with it. :meth:`run` must be running."""

    def __init__(self, percent: int = 100) -> None:
        self._children: dict[int, SandboxJob] = {}
        self._share = _share_of(percent)
        self._paused = False
        self._resting = False
        self._frozen = False  # the state last applied to the children
        self._allowance = self._full
        self._accrued_at: float | None = None
        self._changed = trio.Event()

    @property
    def percent(self) -> int:
        """The share of time in which children may compute."""
        return round(self._share * 100)

    async def rest(self, busy_s: float) -> None:
        """Keep a tab or a GPU, which cannot be frozen, within the share after it has computed."""
        await trio.sleep(busy_s * (100 / self.percent - 1))

    def set_share(self, percent: int) -> None:
        """Let children compute ``percent`` (1 to 100) of the time, starting immediately."""
        share = _share_of(percent)
        self._accrue()
        self._share = share
        self._allowance = min(self._allowance, self._full)
        self._govern()

    def set_paused(self, paused: bool) -> None:
        """Freeze all children immediately, or let them continue as the share allows."""
        self._accrue()
        self._paused = paused
        self._govern()

    def take(self, child: SandboxJob) -> None:
        """Register ``child``, whether it is frozen or not."""
        self._accrue()
        self._children[id(child)] = child
        self._apply(child)
        self._govern()

    def drop(self, child: SandboxJob) -> None:
        """Unregister ``child`` without changing its state. Idempotent."""
        self._accrue()
        self._children.pop(id(child), None)
        self._govern()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Enforce the share until cancelled. Sleeps while no child is busy, or at 100 %."""
        task_status.started()
        while True:
            changed = self._changed
            with trio.move_on_after(self._seconds_left()):
                await changed.wait()
            self._accrue()
            self._govern()

    # ---- the allowance -----------------------------------------------------------------------

    @property
    def _full(self) -> float:
        """The maximum allowance: what one period's computing uses and its rest restores."""
        return PERIOD_S * self._share * (1 - self._share)

    def _accrue(self) -> None:
        """Update the allowance for the time that has passed. Call before every change."""
        now = trio.current_time()
        elapsed = 0.0 if self._accrued_at is None else now - self._accrued_at
        self._accrued_at = now
        if self._children and not self._frozen:
            self._allowance = max(-_DEBT_MAX_S, self._allowance - (1 - self._share) * elapsed)
        else:
            self._allowance = min(self._full, self._allowance + self._share * elapsed)

    def _govern(self) -> None:
        """Decide whether children are frozen, apply any change, and wake :meth:`run`."""
        if self._share == 1.0 or self._allowance >= self._full - _CLOCK_ERROR_S:
            self._resting = False
        elif self._allowance <= _CLOCK_ERROR_S:
            self._resting = True
        frozen = self._paused or self._resting
        if frozen != self._frozen:
            self._frozen = frozen
            for child in self._children.values():
                self._apply(child)
        if self._share < 1.0:  # otherwise :meth:`run` has no timer to reset
            self._changed.set()
            self._changed = trio.Event()

    def _apply(self, child: SandboxJob) -> None:
        if self._frozen:
            child.freeze()
        else:
            child.thaw()

    def _seconds_left(self) -> float:
        """Return the time until the allowance runs out or is full again."""
        if self._share == 1.0 or self._paused or not self._children:
            return math.inf
        if self._resting:
            return (self._full - self._allowance) / self._share
        return self._allowance / (1 - self._share)


def _share_of(percent: int) -> float:
    if not 1 <= percent <= 100:
        raise ValueError(f"a share of {percent} percent is not between 1 and 100")
    return percent / 100
