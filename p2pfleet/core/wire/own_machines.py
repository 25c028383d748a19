"""Status reports between the machines of one owner (``protocol/own-machines.md``)."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.wire.messages import Clock, ShortText

MAX_REPORT_BYTES = 1024

Sum = Annotated[int, Meta(ge=0, lt=2**53)]


class MachineReport(
    msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="machine"
):
    """How a machine is doing.

    ``action`` is what its owner's preferences allow now, ``sentence`` why; ``resumes_ms`` is when a
    pause is expected to end (its wall clock). ``units`` are settled ones and ``credit`` what they
    earned, both by its publishers' receipts; ``energy_j`` is what all its work has taken (J).
    ``peers`` are connected now, ``up_s`` is since when the node runs (seconds).
    """

    software: Annotated[str, Meta(max_length=64)]
    action: Literal["run", "throttle", "pause"]
    sentence: ShortText
    resumes_ms: Clock | None
    peers: Annotated[int, Meta(ge=0, le=65_535)]
    units: Sum
    credit: Sum
    energy_j: Sum
    up_s: Sum
