"""The sampling plan for a publisher's audits (``protocol/audits.md``).

Certified results are grouped into blocks in order of arrival, and one result of each block is
executed again. Blocks are settled together, in lots. A cheat who puts k wrong results into a lot
with blocks of size B passes with probability at most (1 - 1/B)^k, so it expects to get at most
B/e of them through: 1/(e n) of a lot of n blocks, whatever its number of keys.

Here ``units`` are what the user counts: rows in a task or a table, and otherwise items.
"""

from collections.abc import Iterable
from math import isqrt

MILLION = 1_000_000
AUDITS_MIN = 300
"""So many clean audits bound the wrong share to 1 %."""
AUDITS_REUSED = 200
"""A table that reuses a part of earlier jobs needs their rate to give it so many, for 1.5 %."""
OWN_AUDITS, OWN_BLOCK_MIN, OWN_BLOCK_MAX = 84, 10, 50
"""A job of the own GPU alone gets two lots of audits, but from 2 to 10 % of its rows."""
LOT_BLOCKS = 56
"""37 blocks hold one attempt to 1 % of a lot; 56 also cover further attempts after a finding."""
OPTIONAL_MIN = 16
OPTIONAL_PERCENT = 8
OPTIONAL_AN_AUDIT = 4
OPTIONAL_BATCHES_MIN = 2
QUALIFYING_PERCENT = 6
QUALIFYING_AN_AUDIT = 3
REPEATED_PERCENT = 5
REPEATED_PPM_BEHIND, REPEATED_PPM_MIN = 10_000, 1_000
REPEATS_QUEUED_MIN = 16
BACKLOG_MS, AUDITS_MS = 60_000, 20_000
"""With more second executions or audits for each core, the publisher is behind."""
VETTED_MIN = 33
"""Enough checks for three volunteers to earn trust one by one."""
VETTED_PERCENT = 2


def default_audits(units: int) -> int:
    """Return how many of a job's units are audited at least by default."""
    return max(1, min(units, max(AUDITS_MIN, isqrt(units))))


def default_ppm(units: int) -> int:
    """Return the share of a job's units that is audited by default, in millionths."""
    return MILLION // max(1, units // default_audits(units))


def own_gpu_ppm(units: int) -> int:
    """Return that share for a job without strangers, where audits only look for a faulty card."""
    large = min(units // OWN_BLOCK_MAX, default_audits(units))
    audits = max(1, min(units // OWN_BLOCK_MIN, max(OWN_AUDITS, large)))
    return MILLION // max(OWN_BLOCK_MIN, _ceil(units, audits))


def is_too_sparse(block: int, covered: int, rows: int) -> bool:
    """Whether a sample of ``covered`` results gives a table of ``rows`` too wide a bound.

    All wrong results that the sample has missed, three blocks of them, may be in that table.
    """
    return AUDITS_REUSED * min(block, covered // 3) > rows


def ppm_for_block(block: int) -> int:
    """Return the lowest rate at which at most ``block`` results share one audit, in millionths."""
    return MILLION // (block + 1) + 1


def block_units(audit_ppm: int, level: int = 0) -> int:
    """Return how many results share one audit once the rate has been doubled ``level`` times."""
    return max(1, (MILLION // audit_ppm) >> level)


def has_many_lots(audit_ppm: int, units: int) -> bool:
    """Whether a job is so large that each lot meets the bound alone, at any sampling rate."""
    return _ceil(units, block_units(audit_ppm)) > 2 * LOT_BLOCKS


def lot_units(audit_ppm: int, units: int) -> int:
    """Return how many results are settled together.

    Lots are equal, because a cheat gets as much through a short one as through a long one. For the
    same reason they do not shrink when the rate rises. A job with more than one block has at least
    two lots, so that results arrive while it runs.
    """
    block = block_units(audit_ppm)
    if block == 1:
        return 1
    blocks = _ceil(units, block)
    return block * _ceil(blocks, max(2, blocks // LOT_BLOCKS))


def relaxes(audit_ppm: int, first: int, last: int) -> bool:
    """Whether a series lowers a raised rate between its items ``first`` and ``last``.

    Its jobs have short lots, through which a cheat expects to get a whole block of results before a
    finding. Lowering the rate once in two lots' length keeps that below 1 %.
    """
    period = 2 * LOT_BLOCKS * block_units(audit_ppm)
    return first // period < last // period


def optional_checks(units: int, batch: int = 0) -> int:
    """Return how many executions a job spends at most on doubts that fresh keys can raise."""
    share = min(units * OPTIONAL_PERCENT // 100, OPTIONAL_AN_AUDIT * default_audits(units))
    return max(OPTIONAL_MIN, share, OPTIONAL_BATCHES_MIN * batch)


def is_behind(repeats: int, unit_ms: int, slots: int) -> bool:
    """Whether so many unfinished second executions are more than ``slots`` keep up with."""
    many = repeats - slots >= max(REPEATS_QUEUED_MIN, 2 * slots)
    return many or (repeats > 1 and repeats * unit_ms > BACKLOG_MS * slots)


def repeated_ppm(own_checks: int, behind: bool) -> int:
    """Return the share of a key's single votes whose unit is repeated, in millionths.

    While the publisher is ``behind``, it falls from 1 % at 10 checks to 0.1 % at 32.
    """
    if not behind:
        return REPEATED_PERCENT * MILLION // 100
    return max(REPEATED_PPM_MIN, min(REPEATED_PPM_BEHIND, MILLION // max(1, own_checks) ** 2))


def vetted_units(units: int) -> int:
    """Return how many of a job's protocol units are repeated at most for voters without trust."""
    return VETTED_MIN + units * VETTED_PERCENT // 100


def newcomer_checks(rows: int) -> int:
    """Return how many single rows a task executes at most, so that its voters earn trust."""
    return max(_qualifying(rows), min(VETTED_MIN, rows // 4))


def newcomers_queue(checks: Iterable[int], trusted: int, slots: int) -> int:
    """Return behind how many checks a busy publisher queues one for voters with these ``checks``.

    A first check makes a vote count, and the last one halves a volunteer's work. So those go ahead.
    """
    worth = sum(min(one or trusted, trusted) for one in checks)
    return 1 + slots * (worth + 2) // trusted


def least_level(audit_ppm: int, earlier_block: int) -> int:
    """Return the doublings after a finding that keep the bound within 1.5 times the clean one.

    ``earlier_block`` is the largest block of the results that were settled before the finding.
    """
    block = block_units(audit_ppm)
    return min(2 if 2 * earlier_block > block else 1, block.bit_length() - 1)


def _qualifying(units: int) -> int:
    return min(units * QUALIFYING_PERCENT // 100, QUALIFYING_AN_AUDIT * default_audits(units))


def qualifying_checks(units: int, trusted: int, crowd: int) -> int:
    """Return how many of the optional executions may serve to give voters ``trusted`` checks.

    None unless they suffice for the whole ``crowd``, at three voters each. Half a record only
    turns three votes into two, and so loses the spare votes that earn checks without the publisher.
    """
    checks = _qualifying(units)
    return checks if trusted and 3 * checks >= trusted * max(3, crowd) else 0


def _ceil(count: int, size: int) -> int:
    return -(-count // size)
