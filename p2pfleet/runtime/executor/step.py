"""A set of units that one task of a pipeline works on."""

from __future__ import annotations

from collections.abc import Iterable

import trio


class Step:
    """The units that one task fetches or runs; ``executing`` once a child has them.

    ``units`` maps each to whether it is queued again if the child does not reach it. Units join
    and leave a ``group`` while it runs.
    """

    def __init__(self, units: Iterable[int], group: bool) -> None:
        self.units = dict.fromkeys(units, True)
        self.group = group
        self.scope = trio.CancelScope()
        self.executing = False
