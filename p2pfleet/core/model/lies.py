"""Record the wrong answers that a gateway caught from an address block (``protocol/tabs.md``)."""

from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import PeerIdField


class Lies(msgspec.Struct, frozen=True):
    """``publisher`` excluded visitors of ``block`` ``count`` times, last at ``wall_ms``."""

    publisher: PeerIdField
    block: str
    count: Annotated[int, Meta(ge=1)]
    wall_ms: int
