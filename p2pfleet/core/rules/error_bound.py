"""The bound on wrong results that a job's audits give (``protocol/audits.md``).

Every result in the sample is drawn with probability 1 / ``block`` at least. A drawn result that is
wrong, or that the publisher cannot execute, is a *miss*. The *exposure* of some wrong results is
the negative logarithm of the probability that none of them is drawn.
"""

import math
from bisect import bisect_left
from decimal import ROUND_CEILING, ROUND_FLOOR, Context, Decimal
from functools import lru_cache

from p2pfleet.core.model.audit import AuditTally

CONFIDENCE = 0.95
# A cheat sees each miss and may stop at any count, so the 5 % risk is split over all counts.
RISK_WITHOUT_MISS = 0.049
RISK_WITH_MISSES = 0.001
_CLEAN_EXPOSURE = -math.log(RISK_WITHOUT_MISS)
RATCHET_BLOCKS = 4.26
"""The bound, in blocks, where each finding doubles the rate for good.

What passes after j findings is at most an exponential variable with a mean of 2^-j blocks. The sum
of all these exceeds t with a probability below 3.463 exp(-t), which is ``RISK_WITHOUT_MISS`` here.
"""


def wrong_share_max(tally: AuditTally, block: int, settled: int) -> float | None:
    """Return a bound on the share of wrong results that holds with ``CONFIDENCE``.

    Args:
        tally: The job's audit counts.
        block: How many results share one audit at the job's lowest rate.
        settled: How many results are settled.

    Returns:
        The share, rounded up to two digits; ``None`` if the sample is too small to give one.
    """
    if settled and tally.executed >= settled:
        return 0.0
    if not tally.covered:
        return None
    limit = escaped_limit(tally, block)
    if limit > tally.covered and not tally.own:
        return None
    # The publisher's own results are right, so even a small sample leaves a bound.
    wrong = min(limit, tally.covered) + unaudited(tally, settled)
    return float(Context(2, ROUND_CEILING).divide(Decimal(wrong), Decimal(settled)))


def escaped_limit(tally: AuditTally, block: int) -> int:
    """Return how many covered results can be wrong; more than are covered if nothing limits it."""
    if tally.ratchet and not tally.skipped:
        return min(math.ceil(RATCHET_BLOCKS * block), tally.covered)
    misses = tally.findings + tally.skipped
    history = tally.history
    if not tally.findings or history is None:
        return unfound_limit(block, misses, risk_at(misses), tally.covered)
    after = block if tally.skipped else min(block, history.block_after)  # a skip raises no rate
    before = max(after, min(block, history.block_before))
    later = _exposure_limit(misses) - _CLEAN_EXPOSURE
    return 1 + math.floor(_CLEAN_EXPOSURE * _mean_run(before) + later * _mean_run(after))


def _mean_run(block: int) -> float:
    """Return how many wrong results in blocks of this size make an exposure of 1."""
    return -1 / math.log1p(-1 / block) if block > 1 else 0.0


@lru_cache(maxsize=256)
def _exposure_limit(misses: int) -> float:
    """Return the exposure that escapes with so many misses at the risk that they may take.

    Misses are a Poisson process in the exposure. A first miss after ``_CLEAN_EXPOSURE`` is left
    out, because ``RISK_WITHOUT_MISS`` covers it.
    """

    def at_most(mean: float) -> float:
        terms = (hits * math.log(mean) - mean - math.lgamma(hits + 1) for hits in range(misses + 1))
        return sum(map(math.exp, terms))

    def unlikely(hundredths: int) -> bool:
        more = hundredths / 100
        return at_most(_CLEAN_EXPOSURE + more) - RISK_WITHOUT_MISS * at_most(more) <= risk

    risk = risk_at(misses)
    return _CLEAN_EXPOSURE + bisect_left(range(1_000 * misses), True, 1, key=unlikely) / 100


def risk_at(misses: int) -> float:
    """Return the share of the 5 % risk that the bound after so many misses may take."""
    return RISK_WITH_MISSES / (misses * (misses + 1)) if misses else RISK_WITHOUT_MISS


def unaudited(tally: AuditTally, settled: int) -> int:
    """Return how many settled results neither an execution nor the sample covers."""
    return max(0, settled - tally.executed - tally.covered)


def block_for(max_wrong: float, items: int) -> int:
    """Return the largest block with which a job with a ratchet stays within a share of errors."""
    share = Context(2, ROUND_FLOOR).create_decimal(str(max_wrong))
    return max(1, int(int(share * items) / RATCHET_BLOCKS))


def unfound_limit(block: int, misses: int, risk: float, most: int) -> int:
    """Return the least number of wrong results that escape with a probability of ``risk`` or less.

    If that is more than ``most``, return ``most + 1``.
    """
    if block == 1:
        return 1
    drawn, passed_over = math.log(1 / block), math.log1p(-1 / block)

    def unlikely(unfound: int) -> bool:
        total = unfound + misses
        terms = (
            math.lgamma(total + 1) - math.lgamma(hits + 1) - math.lgamma(total - hits + 1)
            + hits * drawn + (total - hits) * passed_over
            for hits in range(misses + 1)
        )  # fmt: skip
        return sum(map(math.exp, terms)) <= risk

    return bisect_left(range(most + 1), True, key=unlikely)
