"""Default job terms, shared by ``submit`` and the simulator."""

from __future__ import annotations

from p2pfleet.core.rules.credibility import replicas_missing

QUORUM = 2
ASSUME_FAULTY = 0.1
TOLERANCE = True
LEASE_MS = 30_000
CPU_MS = 60_000
REPLICAS_MAX = 64
RINGERS_PERCENT = 2
"""Of a job with a confidence rule; one with a quorum has none."""


def replicas_for_quorum(quorum: int) -> int:
    """Return how many replicas a unit may take where ``quorum`` votes have to agree."""
    return min(REPLICAS_MAX, 2 * quorum + 3)


def replicas_for_confidence(faulty_ppm: int, error_ppb: int) -> int:
    """Return the same where newcomers' votes have to reach a confidence."""
    needed = replicas_missing({}, 0, faulty_ppm, error_ppb)
    return REPLICAS_MAX if needed is None else replicas_for_quorum(needed)


def ringers_for(units: int) -> int:
    """Return how many ringers a job with a confidence rule gets if they are quick to compute."""
    return -(-units * RINGERS_PERCENT // 100)
