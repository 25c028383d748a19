"""The mean share of wrong results that the best cheat gets past the sampling rule alone.

    python -m tests.sim.mean_error

The cheat has unlimited keys, sees every finding, and chooses how many wrong items to put into each
lot. ``best_cheat`` computes its optimum, and ``play`` tries that strategy on the publisher's code.
"""

from __future__ import annotations

import math
from collections import deque
from functools import cache
from itertools import pairwise
from statistics import fmean, stdev

from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules import audit
from p2pfleet.core.state.publisher.lots import Lots

JOBS = {2_000: (8, 4_000), 100_000: (79, 1_000), 1_000_000: (1_000, 1_000)}
"""By items: the batch size, and how many jobs are played."""


def best_cheat(items):
    """Return the function from (lots left, level) to (expected wrong items, items to spoil)."""
    ppm = audit.default_ppm(items)
    falls = audit.has_many_lots(ppm, items)

    @cache
    def best(lots, level):
        if not lots:
            return 0.0, 0
        block, later = audit.block_units(ppm, level), best(lots - 1, max(0, level - falls))[0]
        if block == 1:
            return later, 0
        again = best(lots, level + 1)[0]
        passes = ((k, (1 - 1 / block) ** k) for k in range(3 * block))
        return max((p * (k + later) + (1 - p) * again, k) for k, p in passes)

    return best


def lots_of(items):
    return math.ceil(items / audit.lot_units(audit.default_ppm(items), items))


def optimum(items):
    """Return the highest mean share of wrong results in a job of this size."""
    return best_cheat(items)(lots_of(items), 0)[0] / items


def series_optimum(items, window):
    """Return the same for a call of ``map``, whose first job has ``window`` items, others half."""
    ppm, ends = audit.default_ppm(items), [0, *range(window, items, window // 2), items]
    levels = range(audit.block_units(ppm).bit_length())
    later = [0.0] * len(levels)  # by the level at which the rest begins
    for start, end in reversed(list(pairwise(ends))):
        relaxes = audit.relaxes(ppm, start, end)
        later = [later[max(0, level - relaxes)] for level in levels]
        for _ in range(math.ceil((end - start) / audit.lot_units(ppm, end - start))):
            best = later[-1:]
            for level in reversed(levels[:-1]):
                block = audit.block_units(ppm, level)
                passes = ((k, (1 - 1 / block) ** k) for k in range(3 * block))
                best.insert(0, max(p * (k + later[level]) + (1 - p) * best[0] for k, p in passes))
            later = best
    return later[0] / items


def play(items, batch, seed, best, ppm=None, ratchet=False):
    """Return how many wrong items are settled in one job, its findings and its audits."""
    lots = Lots(ppm or audit.default_ppm(items), items, RunOptions(batch, items), ratchet=ratchet)
    secret, todo, left = b"%d" % seed, deque(range(-(-items // batch))), lots_of(items)
    wrong, through, findings, audits = {}, 0, 0, 0
    while todo or not lots.sampled:
        if todo:
            unit, block = todo.popleft(), audit.block_units(lots.audit_ppm, lots.level)
            wanted = best(max(1, left), lots.level)[1]
            # Thinly spread, so that few of them share a draw, and within the lot's first half.
            share = math.ceil(2 * wanted * batch / audit.lot_units(lots.audit_ppm, items))
            count = min(wanted - sum(map(len, wrong.values())), share, lots.size(unit))
            if count > 0 and block > 1:
                wrong[unit] = {n * lots.size(unit) // count for n in range(count)}
            lots.add(unit)
        while (drawn := lots.draw(secret, not todo)) is not None:
            audits += len(lots.drawn[drawn].items)
            if wrong.get(drawn, set()).isdisjoint(lots.drawn[drawn].items):
                lots.accept(drawn)
            else:
                findings += lots.reject(drawn)
                for unit in wrong:
                    lots.remove(unit)
                todo.extend(wrong)
                wrong = {}
            if lot := lots.take(last=False):
                through, left = through + sum(len(wrong.pop(unit, ())) for unit in lot), left - 1
    return through + sum(len(wrong.get(unit, ())) for unit in lots.take(True)), findings, audits


def main():
    print("    items  optimum  played (standard error)  executed by the publisher")
    for items, (batch, jobs) in JOBS.items():
        best = best_cheat(items)
        runs = [play(items, batch, seed, best) for seed in range(jobs)]
        shares = [wrong / items for wrong, _, _ in runs]
        print(
            f"{items:9,}  {optimum(items):7.3%}  {fmean(shares):6.3%} "
            f"({stdev(shares) / math.sqrt(jobs):.3%})  {fmean(r[2] for r in runs) / items:22.2%}"
        )


if __name__ == "__main__":
    main()
