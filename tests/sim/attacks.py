"""Attacks on a job with a thin sample, as rates over many seeds (``protocol/audits.md``).

    python -m tests.sim.attacks --units 200 --seeds 100
    python -m tests.sim.attacks --units 2000 --seeds 100 --only keys-20@0.02
    python -m tests.sim.attacks --units 2000 --batch 50 --items 1 --only two-thirds@1

Exits with 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import fnmatch
import json
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from statistics import fmean

from p2pfleet.sim.run import Outcome, simulate
from p2pfleet.sim.scenario import (
    Expectation,
    JobPlan,
    MachineKind,
    Scenario,
)

AUDIT = {200: 1 / 10, 2_000: 0.041_666}
"""By units: a thinner sample than the default, which leaves an attack room to succeed."""
TERMS = {"default": {}, "confidence": {"confidence": 0.99}}
RATES = (0.01, 0.02, 0.1, 0.3, 1.0)
"""A cheat does best with one block's worth of lies in each lot: 0.1 of 200 units, 0.02 of 2,000."""
UNIT_MS = {200: (50, 400), 2000: (5, 40)}
"""Short units share frames, which makes a large job faster to simulate."""
WRONG_MAX = {200: 0.05, 2000: 0.01}
PUBLISHER_MAX = 0.25


@dataclass(frozen=True)
class Attack:
    """Honest volunteers beside faulty ones; ``third``: at most a third of the keys are faulty."""

    honest: int
    faulty: dict
    third: bool = False
    history: int = 0


ATTACKS = {
    "keys-2": Attack(4, {"adversary": "forger", "slots": 0, "keys": 2}, third=True),
    "keys-20": Attack(4, {"adversary": "forger", "slots": 0, "keys": 20}),
    "keys-200": Attack(4, {"adversary": "forger", "slots": 0, "keys": 200}),
    "third": Attack(6, {"adversary": "colluder", "count": 3}, third=True),
    "two-thirds": Attack(3, {"adversary": "colluder", "count": 6}),
    "third-returning": Attack(6, {"adversary": "sybil", "count": 3}, third=True),
    "two-thirds-returning": Attack(3, {"adversary": "sybil", "count": 6}),
    "third-ambush": Attack(6, {"adversary": "ambusher", "count": 3}, third=True),
    "two-thirds-ambush": Attack(3, {"adversary": "ambusher", "count": 6}),
    "fast-trusted": Attack(
        4,
        {"adversary": "liar", "history": 40, "slots": 32, "unit_ms": (1, 4), "greedy": True},
        third=True,
        history=40,
    ),
}


def scenario(attack: Attack, rate: float, units: int, **terms) -> Scenario:
    """One job with ``AUDIT`` and these ``terms``. Every unit has to be settled."""
    speed = {"unit_ms": UNIT_MS[units]}
    terms = terms if "max_wrong" in terms else {"audit": AUDIT[units], **terms}
    faulty = [{"name": "faulty", "rate": rate, **speed, **attack.faulty}] if attack.faulty else []
    machines = (
        MachineKind(name="publisher", slots=0, **speed),
        MachineKind(name="honest", count=attack.honest, history=attack.history, **speed),
        *(MachineKind(**each) for each in faulty),
    )
    return Scenario(
        name="attack",
        machines=machines,
        jobs=(JobPlan("publisher-0", units, **terms),),
        # Wrong results are judged as a rate over the seeds, by `Row.met`.
        expect=Expectation(wrong_settled_max=units, within_ms=3_600_000),
    )


@dataclass(frozen=True)
class Row:
    """Shares of the job's units, over ``seeds`` runs; ``broken`` runs had a violation."""

    attack: str
    rate: float
    terms: str
    units: int
    seeds: int
    wrong: float
    wrong_worst: float
    publisher: float
    publisher_worst: float
    executions: float
    broken: list[int]

    @property
    def met(self) -> bool:
        cheap = self.publisher <= PUBLISHER_MAX or not ATTACKS[self.attack].third
        return self.wrong <= WRONG_MAX[self.units] and cheap and not self.broken


def measure(
    attack: str, rate: float, terms: str, units: int, seeds: range, each=map, batch=0, **lies
) -> Row:
    """Run one attack under ``seeds``; ``each`` is ``map`` or that of a process pool.

    With ``batch``, ``rate`` is a share of the batches, and ``lies`` say what is wrong in each.
    """
    chosen = replace(ATTACKS[attack], faulty=ATTACKS[attack].faulty | lies)
    made = scenario(chosen, rate, units, batch=batch, **TERMS[terms])
    runs: list[Outcome] = list(each(simulate, [made] * len(seeds), seeds))
    wrong, own = [run.wrong / units for run in runs], [run.audits / units for run in runs]
    broken = [run.seed for run in runs if not run.held or run.settled != units]
    executions = fmean(run.executions / units for run in runs)
    shares = (fmean(wrong), max(wrong), fmean(own), max(own), executions)
    return Row(attack, rate, terms, units, len(runs), *(round(one, 4) for one in shares), broken)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--units", type=int, choices=WRONG_MAX, default=200)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--terms", choices=TERMS, action="append")
    parser.add_argument("--only", action="append", help="ATTACK@RATE, with shell wildcards")
    parser.add_argument("--batch", type=int, default=0, help="items in a batch")
    parser.add_argument("--items", type=int, default=0, help="wrong items in a wrong batch; 0: all")
    parser.add_argument("--as-failures", action="store_true", help="mark those items as failed")
    parser.add_argument("--processes", type=int)
    parser.add_argument("--json", action="store_true", help="one object a line")
    asked = parser.parse_args()
    seeds = range(asked.first_seed, asked.first_seed + asked.seeds)
    cells = [
        (attack, rate, terms)
        for terms in asked.terms or TERMS
        for attack in ATTACKS
        for rate in RATES
        if any(fnmatch.fnmatch(f"{attack}@{rate:g}", one) for one in asked.only or ["*"])
    ]
    if not cells:
        parser.error(f"--only matches nothing; the attacks are {', '.join(ATTACKS)}")
    lies = {"items": asked.items, "as_failures": asked.as_failures}
    met = True
    with ProcessPoolExecutor(asked.processes) as pool:
        for cell in cells:
            row = measure(*cell, asked.units, seeds, pool.map, asked.batch, **lies)
            met &= row.met
            text = (
                f"{row.terms:10} {row.attack}@{row.rate:g}".ljust(38)
                + f"wrong {row.wrong:6.2%} (worst {row.wrong_worst:5.1%})  publisher "
                f"{row.publisher:6.1%} (worst {row.publisher_worst:6.1%})  executions "
                f"{row.executions:.2f}  {'met' if row.met else f'MISSED {row.broken}'}"
            )
            print(json.dumps(asdict(row)) if asked.json else text, flush=True)
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
