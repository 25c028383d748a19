"""Ask another volunteer for the inputs of units (``protocol/inputs.md``)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from p2pfleet.core.model.ids import JobIdField
from p2pfleet.core.model.job import UnitIndex
from p2pfleet.core.model.packed import Packed

INPUTS_PROTOCOL: Final = "/p2pfleet/inputs/1.0.0"
MAX_INPUTS_MESSAGE_BYTES: Final = 2048
UNITS_A_REQUEST: Final = 256

ABSENT: Final = 0
COMING: Final = 1
"""The sender is downloading the input from the publisher."""
ALONE: Final = 2
"""The sender serves the input under its own CID."""
IN_PACK: Final = 3
"""The sender serves the input's whole pack."""

_COUNT = Meta(min_length=1, max_length=UNITS_A_REQUEST)


class InputsRequest(Packed, frozen=True, tag="inputs"):
    """Ask which inputs of ``units`` a peer has; with ``fetch``, also to download the others."""

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], _COUNT]
    fetch: bool


class InputStates(Packed, frozen=True, tag="states"):
    """The state of each requested input, in order."""

    states: Annotated[tuple[Annotated[int, Meta(ge=ABSENT, le=IN_PACK)], ...], _COUNT]


InputsMessage = InputsRequest | InputStates
