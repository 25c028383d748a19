"""Default job terms, shared by ``submit`` and the simulator."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from math import sqrt

from p2pfleet.core.model.job import Confidence, StopRule
from p2pfleet.core.rules.credibility import reaches, replicas_missing

QUORUM = 2
ASSUME_FAULTY = 0.1
TOLERANCE = True
LEASE_MS = 30_000
CPU_MS = 60_000
REPLICAS_MAX = 64
RINGERS_PERCENT = 2
"""For a job with a confidence rule; one with a quorum has none."""
TRUSTED_CHECKS_MAX = 64
WARM_UP_PERCENT = 3


def replicas_for_quorum(quorum: int) -> int:
    """Return how many replicas a unit may take where ``quorum`` votes have to agree."""
    return min(REPLICAS_MAX, 2 * quorum + 3)


def replicas_for_confidence(faulty_ppm: int, error_ppb: int) -> int:
    """Return how many replicas a unit may take for newcomers' votes to reach a confidence."""
    needed = replicas_missing({}, 0, faulty_ppm, error_ppb)
    return REPLICAS_MAX if needed is None else replicas_for_quorum(needed)


@lru_cache(maxsize=16)
def trusted_checks(stop: StopRule) -> int:
    """Return the checks with which one vote certifies; 0 if no job can earn them soon."""
    if isinstance(stop, Confidence):
        for checks in range(TRUSTED_CHECKS_MAX + 1):
            if reaches({0: (checks,)}, 0, stop.faulty_ppm, stop.error_ppb):
                return checks
    return 0


def batch_for_records(
    stop: StopRule, items: int, checks: Iterable[int], overhead: float = 0.0
) -> int:
    """Return the largest batch with which volunteers that have ``checks`` earn trust cheaply.

    A batch earns each voter one check, and is executed twice until they are trusted. Those
    batches should be a small part of the job, unless smaller ones cost more than they save: each
    has the ``overhead`` of so many items.
    """
    trusted = trusted_checks(stop)
    twice = sum(max(0, trusted - each) for each in checks) // 2
    if not twice:
        return items
    cheapest = round(sqrt(overhead * items / twice))  # of twice * size + overhead * items / size
    return max(1, cheapest, items * WARM_UP_PERCENT // (100 * twice))


def ringers_for(units: int) -> int:
    """Return how many ringers a job with a confidence rule gets if they are quick to compute."""
    return -(-units * RINGERS_PERCENT // 100)
