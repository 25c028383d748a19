"""Exponential back-off. Callers add their own jitter."""

AWAY_MAX_MS = 3_600_000
"""The longest pause between attempts to get a job's data while its publisher is away."""
_MAX_EXPONENT = 20  # keeps the power small however long the failures go on


def backoff[Time: (int, float)](first: Time, limit: Time, retries: int, factor: int = 2) -> Time:
    """Return ``first`` multiplied by ``factor`` once per earlier retry, at most ``limit``."""
    growth: int = factor ** min(retries, _MAX_EXPONENT)
    return min(first * growth, limit)
