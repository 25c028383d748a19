"""The permission that tells the core whether it may take and run units."""

from typing import Literal

import msgspec

from p2pfleet.core.model.ids import Millis

Action = Literal["run", "pause", "leave"]


class Permission(msgspec.Struct, frozen=True, array_like=True):
    """``pause`` freezes work and keeps claims; ``leave`` kills the sandboxes and releases claims.

    ``takes_units`` says whether new units may start, and ``ends_at`` by when they should finish
    (monotonic clock). ``reason`` explains any restriction in one sentence.
    """

    action: Action = "run"
    takes_units: bool = True
    ends_at: Millis | None = None
    reason: str = ""


FREE = Permission()
PAUSED = Permission("pause", False, reason="paused by the owner")
LEAVING = Permission("leave", False, reason="the machine is wanted for something else")
