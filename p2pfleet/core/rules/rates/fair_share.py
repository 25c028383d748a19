"""Weighted fair sharing of CPU time among publishers, regardless of how many jobs each has.

Uses start-time fair queueing (P. Goyal, H. M. Vin, H. Cheng: *Start-time Fair Queueing*, SIGCOMM
1996). A publisher's **tag** is the CPU time of its units divided by its weight, and the lowest tag
is served next. An idle publisher keeps its unused share, as in stride scheduling (C. A.
Waldspurger, W. E. Weihl: *Stride Scheduling*, 1995), but only up to a bound, so it cannot
monopolise the machine when it returns.
"""

from collections.abc import Collection, Mapping
from typing import Final

from p2pfleet.core.model.ids import PeerId

CATCH_UP_MS: Final = 5 * 60_000.0
"""The most CPU time, at weight 1, that an idle publisher can save up."""
LEAD_MS: Final = 1_000.0
"""The least lead that a publisher with a loaded model may gain before it is preempted."""
LEAD_MAX_MS: Final = 60_000.0
LOADS_A_LEAD: Final = 5


def entering(tag: float | None, floor: float) -> float:
    """Return the tag of a publisher that becomes active; ``floor`` is the lowest active tag."""
    return floor if tag is None else max(tag, floor - CATCH_UP_MS)


def charged(tag: float, used_ms: float, weight: int) -> float:
    """Advance a tag by ``used_ms`` of CPU time. A negative time refunds an overcharge."""
    return tag + used_ms / weight


def lead_ms(load_ms: float) -> float:
    """Return the lead allowed over a publisher whose model takes ``load_ms`` to load.

    A time slice spans twice the lead, so loading takes at most a tenth of the time.
    """
    return min(LEAD_MAX_MS, max(LEAD_MS, LOADS_A_LEAD * load_ms))


def next_publisher(
    tags: Mapping[PeerId, float],
    waiting: Collection[PeerId],
    warm: Collection[PeerId] = (),
    load_ms: Mapping[PeerId, float] | None = None,
) -> PeerId:
    """Choose the ``waiting`` publisher with the lowest tag for a free slot.

    One whose model is loaded (``warm``) goes first if its lead is within :func:`lead_ms`.
    """
    first = min(waiting, key=lambda peer: (tags[peer], peer))
    if first in warm:
        return first
    most = tags[first] + lead_ms((load_ms or {}).get(first, 0.0))
    near = [peer for peer in waiting if peer in warm and tags[peer] <= most]
    return min(near, key=lambda peer: (tags[peer], peer), default=first)
