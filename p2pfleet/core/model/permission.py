"""The permission that tells the core whether it may take and run units."""

from __future__ import annotations

from typing import Literal

import msgspec

from p2pfleet.core.model.ids import Millis

Action = Literal["run", "pause", "leave"]


class Permission(msgspec.Struct, frozen=True, array_like=True):
    """``pause``: everything stands still, claims are kept for as long as they run. ``leave``: the
    machine is wanted for something else at once: children end, claims are given back.

    ``takes_units``: whether new units may be begun; ``ends_at``: by when those that are begun from
    now on should be done (monotonic clock; ``None``: whenever). ``reason`` says in one sentence
    why it is not more.
    """

    action: Action = "run"
    takes_units: bool = True
    ends_at: Millis | None = None
    reason: str = ""


FREE = Permission()
PAUSED = Permission("pause", False, reason="paused by the owner")
LEAVING = Permission("leave", False, reason="the machine is wanted for something else")
