"""Sortition: a hash lottery decides which volunteers may claim each unit, and when.

Each peer has one ticket per unit. At first, the threshold admits only as many tickets as the unit
needs, given the publisher's estimate of the number of volunteers. It then doubles repeatedly until
all are eligible, so a wrong estimate delays a job but cannot stall it. Colluders therefore cannot
gather on units of their choice unless they outnumber the others.

A receiver measures elapsed time from when it first saw the job, so an early claim yields
``Ignore``, never ``Reject``.
"""

import hashlib
from functools import lru_cache

from p2pfleet.core.model.ids import PeerId

TICKETS = 2**64
MARGIN = 4
"""The initial ratio of eligible peers to wanted replicas, since some are busy or offline."""

ALLOWANCE_BASE = 4
ALLOWANCE_PER_COMMITTED = 2
ALLOWANCE_MAX = 4_096


def ticket(salt: bytes, unit: int, peer: PeerId) -> int:
    """Return a peer's ticket for a unit: the first 8 bytes of its rank."""
    digest = hashlib.sha256(salt + unit.to_bytes(8, "big") + peer).digest()
    return int.from_bytes(digest[:8], "big")


@lru_cache(maxsize=1_024)
def doublings(crowd: int, wanted: int) -> int:
    """Return how often the threshold doubles until every peer is eligible."""
    count = 0
    while _threshold(crowd, wanted, count) < TICKETS:
        count += 1
    return count


@lru_cache(maxsize=4_096)
def eligible_after_ms(
    salt: bytes, unit: int, peer: PeerId, *, crowd: int, wanted: int, step_ms: int, known: bool
) -> int:
    """Return how long after the first sight of a job ``peer`` may claim ``unit``.

    ``crowd`` estimates the volunteers, ``wanted`` is a unit's initial replicas, and the threshold
    doubles every ``step_ms``. Peers not ``known`` to the trust snapshot start after all others.
    """
    mine = ticket(salt, unit, peer)
    count = 0
    while _threshold(crowd, wanted, count) <= mine:
        count += 1
    if not known:
        count += doublings(crowd, wanted)
    return count * step_ms


def allowance(committed: int, lapsed: int) -> int:
    """Return how many claims a peer may hold, at least one.

    Recently ``committed`` units raise it, and each recently ``lapsed`` claim halves it.
    """
    grown = ALLOWANCE_BASE + ALLOWANCE_PER_COMMITTED * committed
    return max(1, min(ALLOWANCE_MAX, grown) >> min(lapsed, 16))


def _threshold(crowd: int, wanted: int, count: int) -> int:
    return (TICKETS * min(crowd, MARGIN * wanted) // crowd) << count
