"""Search with the random adversary for a false error bound or a job that never ends.

    python -m tests.sim.fuzz --seeds 500
    python -m tests.sim.fuzz --seeds 100 --only plain --without "withdrawn draws count"

The seed selects the kind of job and the quorum. In half of the jobs that are not detached the
publisher computes too. With ``--without``, one rule of the publisher is
removed, and the search is expected to fail. Exits with 1 if it does. A bound counts only if the
publisher did not execute the whole job.
"""

from __future__ import annotations

import argparse
import random
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count, islice
from unittest.mock import patch

from msgspec.structs import replace

from p2pfleet.core.rules import audit
from p2pfleet.core.state.publisher.conduct import Conduct
from p2pfleet.core.state.publisher.lots import Draw, Lots
from p2pfleet.core.state.publisher.settling import Settling
from p2pfleet.sim.rates import bound_rate
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import (
    Expectation,
    JobPlan,
    MachineKind,
    Scenario,
    TabPlan,
)
from tests.sim import fuzz_series

KINDS = ("plain", "batched", "detached", "quantised", "generation", "task", "series")


def scenario(seed):
    """Three honest volunteers of the publisher's class, one of another, the adversary, and tabs."""
    chance = random.Random(seed)
    kind, quorum = KINDS[seed % len(KINDS)], 1 + seed % 2
    terms = {"units": 160, "divergent": 0.5}
    if kind == "batched" or (kind in ("detached", "quantised") and chance.random() < 0.4):
        terms |= {"units": 1_000, "batch": chance.choice((8, 25)), "failing": 0.005}
    if kind == "detached":
        terms |= {"collected_ms": 20_000, "custodians": 3, "evicted": chance.choice((0, 0.5, 1, 1))}
    elif kind == "quantised":  # not pinned where the publisher's class is unknown
        terms |= {"tolerance": False, "divergent": 1.0, "pinned": chance.random() < 0.7}
    elif kind == "generation":
        terms |= {"generation": True}
    if kind != "detached" and chance.random() < 0.2:
        terms |= {"max_wrong": 0.2 if terms["units"] < 1_000 else 0.05}
    elif terms["units"] < 1_000 and chance.random() < 0.5:  # a tight bound is easier to break
        terms |= {"audit": 0.25}
    if kind == "task" or (kind in ("batched", "quantised") and chance.random() < 0.4):
        terms |= {"rows": (2, chance.choice((20, 200))), "rows_alone": chance.random() < 0.8}
        terms.pop("audit", None)
    tabs = TabPlan()
    if kind in ("plain", "batched", "task") and chance.random() < 0.5:
        tabs = TabPlan(
            count=4, blocks=chance.choice((0, 1, 2)), lying=chance.choice((0, 2)),
            rate=chance.choice((0.05, 0.3, 1.0)), closes=chance.choice((0, 0.02)),
            colluding=chance.choice((0, 2)), hostile_blocks=chance.choice((1, 2)), honest_first=5,
            reloading=chance.choice((0, 1)),
        )  # fmt: skip
    ms, cores = 1_000 // terms.get("batch", 1), chance.choice((1, 4))
    machines = (
        MachineKind(name="publisher", slots=0, unit_ms=(400, 600), cores=cores, tabs=tabs),
        MachineKind(name="honest", count=3, unit_ms=(ms // 4, ms)),
        MachineKind(name="other", numeric_class="b", unit_ms=(ms // 4, ms)),
        MachineKind(
            name="faulty", slots=0, adversary="fuzzer", keys=chance.choice((8, 40, 250, 250))
        ),
    )
    if kind != "detached" and chance.random() < 0.5:  # drawn last: other seeds keep their jobs
        terms |= {"own_cores": chance.choice((1, cores))}
    failed = terms["units"] if terms.get("evicted") else 0
    return Scenario(
        name=f"{kind}, quorum {quorum}" + ", own" * ("own_cores" in terms),
        machines=machines,
        jobs=(JobPlan("publisher-0", quorum=quorum, **terms),),
        expect=Expectation(
            wrong_settled_max=terms["units"], failed_max=failed, within_ms=3_600_000
        ),
    )


def _withdrawn_draws_pass(judge=Settling.judge):
    def lenient(self, settlement, number, verdict):
        certificate = settlement.unit(number).certificate
        stands = certificate is not None and certificate.digest == self.drawn[number]
        judge(self, settlement, number, verdict if stands else "same")

    return [patch.object(Settling, "judge", lenient)]


def _near_passes(judge=Settling.judge):
    def lenient(self, settlement, number, verdict):
        judge(self, settlement, number, "same" if verdict == "near" else verdict)

    return [patch.object(Settling, "judge", lenient)]


def _unchecked_is_covered(take=Lots.take):
    return [patch.object(Lots, "take", lambda self, last: dict.fromkeys(take(self, last), True))]


def _inputs_after_the_draw(add=Lots.add):
    return [patch.object(Lots, "add", lambda self, number, checkable=True: add(self, number))]


def _units_drawn_equally(draw=Lots._draw_from):
    """Draw one unit in a block's size, whatever its rows, and audit all of it."""

    def equally(self, block, secret, blanks):
        if not self.sizes:
            return draw(self, block, secret, blanks)
        for number in self.blocks[block].units:
            if not self.chance(secret, audit.block_units(self.audit_ppm, self.level)):
                self.drawn[number] = Draw(block, tuple(range(self.size(number))))
                return number
        return None

    return [patch.object(Lots, "_draw_from", equally)]


def _shapes_unchecked(layout_of=Settling.layout_of):
    return [patch.object(Settling, "layout_of", lambda *at: replace(layout_of(*at), task=False))]


RULES = {
    "rows are drawn": _units_drawn_equally,
    "shapes are screened": _shapes_unchecked,
    "withdrawn draws count": _withdrawn_draws_pass,
    "near counts": _near_passes,
    "unchecked counts": _unchecked_is_covered,
    "inputs come before the draw": _inputs_after_the_draw,
    "the class is enforced": lambda: [patch.object(Conduct, "pin", lambda self, needs: None)],
}


def run(seed, without=None):
    """Simulate one seed, with one of ``RULES`` removed if it is named."""
    with ExitStack() as patches:
        for each in RULES[without]() if without else ():
            patches.enter_context(each)
        if KINDS[seed % len(KINDS)] == "series":
            return fuzz_series.run(seed)
        return simulate(scenario(seed), seed)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--without", choices=RULES)
    parser.add_argument("--only", choices=KINDS, help="only the seeds of this kind of job")
    parser.add_argument("--processes", type=int)
    asked = parser.parse_args()
    fitting = (n for n in count(asked.first_seed) if asked.only in (None, KINDS[n % len(KINDS)]))
    seeds, runs = list(islice(fitting, asked.seeds)), []
    with ProcessPoolExecutor(asked.processes) as pool:
        for each in pool.map(partial(run, without=asked.without), seeds):
            runs.append(each)
            for found in each.violations[:1]:
                print(f"seed {each.seed} ({each.scenario}): {found.text}", flush=True)
    for name in sorted({each.scenario for each in runs}):
        some = [each for each in runs if each.scenario == name]
        rate, units = bound_rate(some), sum(each.units for each in some)
        bounds = [bound for each in some for bound in each.bounds if bound.executed < bound.settled]
        rows = max(1, sum(bound.settled for bound in bounds))
        print(
            f"{name:27} {len(some):4} runs, {rate.printed:4} bounds, {rate.missed:3} missed; "
            f"in those, wrong {sum(bound.wrong for bound in bounds) / rows:6.2%} and "
            f"executed here {sum(bound.executed for bound in bounds) / rows:4.0%}; "
            f"failed {sum(each.failed for each in some) / units:6.2%}, "
            f"longest {max(each.ended_ms for each in some) // 1000:5} s"
        )
    rate, broken = bound_rate(runs), sum(not each.held for each in runs)
    print(f"{rate} {broken} of {len(runs)} runs broke a check or did not end.")
    return 0 if rate.held and not broken else 1


if __name__ == "__main__":
    sys.exit(main())
