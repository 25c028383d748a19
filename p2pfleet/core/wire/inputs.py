"""Ask another node for the inputs of units (``protocol/inputs.md``)."""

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
"""Ask again: the sender is downloading the input, or has not heard the asker's claim yet."""
ALONE: Final = 2
"""The sender serves the input under its own CID."""
IN_PACK: Final = 3
"""The sender serves the input as a range of its pack."""

_COUNT = Meta(min_length=1, max_length=UNITS_A_REQUEST)


class InputsRequest(Packed, frozen=True, tag="inputs"):
    """Ask to be served the inputs of ``units``; with ``fetch``, also to download the absent ones.

    Without units, the one state of the answer says whether the job's inputs are still on their way.
    """

    job: JobIdField
    units: Annotated[tuple[UnitIndex, ...], Meta(max_length=UNITS_A_REQUEST)]
    fetch: bool

    def all_in(self, state: int) -> tuple[int, ...]:
        """Return the states of an answer that says the same of all."""
        return (state,) * max(1, len(self.units))


class InputStates(Packed, frozen=True, tag="states"):
    """The state of each requested input, in order."""

    states: Annotated[tuple[Annotated[int, Meta(ge=ABSENT, le=IN_PACK)], ...], _COUNT]


InputsMessage = InputsRequest | InputStates
