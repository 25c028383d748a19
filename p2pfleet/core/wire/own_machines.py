"""Status reports between the machines of one owner (``protocol/own-machines.md``)."""

from typing import Annotated, Literal

from msgspec import Meta

from p2pfleet.core.model.packed import Packed
from p2pfleet.core.wire.messages import Clock, ShortText

MAX_REPORT_BYTES = 1024

Sum = Annotated[int, Meta(ge=0, lt=2**53)]


class MachineReport(Packed, frozen=True, tag="machine"):
    """A machine's status.

    ``action`` is the energy policy's decision, ``sentence`` its reason, and ``resumes_ms`` the
    expected end of a pause (sender's wall clock). ``units`` and ``credit`` are totals from its
    receipts, ``energy_j`` is its total energy use, and ``peers`` counts current connections.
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
