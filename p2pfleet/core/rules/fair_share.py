"""Weighted fair sharing of CPU time among publishers, regardless of how many jobs each has.

Uses start-time fair queueing (P. Goyal, H. M. Vin, H. Cheng: *Start-time Fair Queueing*, SIGCOMM
1996). A publisher's **tag** is the CPU time of its units divided by its weight, and the lowest tag
is served next. An idle publisher keeps its unused share, as in stride scheduling (C. A.
Waldspurger, W. E. Weihl: *Stride Scheduling*, 1995), but only up to a bound, so it cannot
monopolise the machine when it returns.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from p2pfleet.core.model.ids import PeerId

CATCH_UP_MS: Final = 5 * 60_000.0
"""The most core time (for a weight of 1) that is owed to a publisher who had no work."""
LEAD_MS: Final = 1_000.0
"""How far ahead of the next one a publisher may get before its child has to make room."""
LEAD_MAX_MS: Final = 60_000.0
LOADS_A_LEAD: Final = 5


def entering(tag: float | None, floor: float) -> float:
    """The tag with which a publisher begins to have work, ``floor`` being the lowest tag of those
    who have some. Whoever was never here is owed nothing."""
    return floor if tag is None else max(tag, floor - CATCH_UP_MS)


def charged(tag: float, used_ms: float, weight: int) -> float:
    """The tag after so much core time. Negative time gives back what had been charged too much."""
    return tag + used_ms / weight


def lead_ms(load_ms: float) -> float:
    """How far ahead of another publisher one may get whose model is loaded, where loading that of
    the other takes ``load_ms``. A turn goes from so far behind to so far ahead, so that a tenth of
    the time at most is spent on loading."""
    return min(LEAD_MAX_MS, max(LEAD_MS, LOADS_A_LEAD * load_ms))


def next_publisher(
    tags: Mapping[PeerId, float],
    waiting: Collection[PeerId],
    warm: Collection[PeerId] = (),
    load_ms: Mapping[PeerId, float] | None = None,
) -> PeerId:
    """Whose unit gets the slot that is free: of those ``waiting`` (one at least, all with a tag)
    the one with the lowest tag; before it comes one that is not far ahead and whose model is loaded
    (``warm``). ``load_ms`` is how long it took to load those of the others."""
    first = min(waiting, key=lambda peer: (tags[peer], peer))
    if first in warm:
        return first
    most = tags[first] + lead_ms((load_ms or {}).get(first, 0.0))
    near = [peer for peer in waiting if peer in warm and tags[peer] <= most]
    return min(near, key=lambda peer: (tags[peer], peer), default=first)
