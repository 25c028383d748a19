"""Run cells of the credibility table in the full simulator (``sim --table credibility --check``).

A cell passes if every checker holds and the mean share of wrong settled results is at most
1 - theta. Costs are reported with their standard errors and get no verdict: the model leaves out
the replicas that concurrent claims add, so the two are not expected to be equal.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import fmean, stdev

from p2pfleet.sim.rates import wrong_rate
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import (
    Adversary,
    Expectation,
    JobPlan,
    MachineKind,
    Scenario,
)
from p2pfleet.sim.table import HISTORY, Share
from p2pfleet.sim.table_job import JobRun, TableTerms
from p2pfleet.sim.table_rivals import Fleet

PEERS = 10
UNITS = 100
SEEDS = 20
QUICK_SEEDS = 3
MODEL_JOBS = 100
CELLS = ((200_000, 10_000_000), (100_000, 10_000_000))
SABOTAGE = (0.05, 0.3)
"""A rate of 1 is left out: such peers have no record after the history, and are exposed at once."""


@dataclass(frozen=True, slots=True)
class Compared:
    """One cell in the model and in the full simulator.

    Costs are executions per unit, audits and ringers included; each ``_error`` is the standard
    error of that mean over jobs. ``held``: no checker found a violation in any run.
    ``within_theta``: the mean share of wrong settled results is at most 1 - theta.
    """

    faulty_ppm: int
    error_ppb: int
    sabotage: float
    model: Share
    model_cost: float
    model_cost_error: float
    full: Share
    full_cost: float
    full_cost_error: float
    audits: float
    failed: int
    held: bool
    within_theta: bool

    @property
    def agrees(self) -> bool:
        """Whether the cell passes."""
        return self.held and self.within_theta


@dataclass(slots=True)
class CrossCheck:
    """The comparisons of all cells."""

    seed: int
    units: int
    seeds: int
    cells: list[Compared] = field(default_factory=list)

    @property
    def agrees(self) -> bool:
        """Whether every cell passes."""
        return all(cell.agrees for cell in self.cells)


def cross_check(seed: int, quick: bool, progress: Callable[[str], None]) -> CrossCheck:
    """Run every cell; the same seed gives the same answer on every machine."""
    made = CrossCheck(seed, UNITS, QUICK_SEEDS if quick else SEEDS)
    seeds = range(seed, seed + made.seeds)
    for faulty_ppm, error_ppb in CELLS:
        for rate in SABOTAGE:
            progress(f"f = {faulty_ppm / 1e6:g}, s = {rate:g}, in the full simulator")
            fleet = Fleet(PEERS, UNITS, faulty_ppm, rate, HISTORY)
            made.cells.append(compare(fleet, TableTerms(faulty_ppm, error_ppb), seeds))
    return made


def compare(fleet: Fleet, terms: TableTerms, seeds: range) -> Compared:
    """Run one cell in the model, and in the full simulator under two or more ``seeds``."""
    cell = f"{fleet.faulty_ppm}/{terms.error_ppb}/{fleet.sabotage}"
    model = [
        JobRun(fleet, terms, random.Random(f"{seeds[0]}/check/{cell}/{job}")).run()  # noqa: S311
        for job in range(MODEL_JOBS)
    ]
    scenarios = [
        _scenario(fleet, terms, len(seeds), random.Random(f"{seed}/history/{cell}"))  # noqa: S311
        for seed in seeds
    ]
    full = list(map(simulate, scenarios, seeds, strict=True))
    rate = wrong_rate(scenarios[0], full)
    assert rate is not None
    units = fleet.units
    model_costs = [run.executions / units for run in model]
    full_costs = [(run.executions + terms.ringers(units)) / units for run in full]
    return Compared(
        faulty_ppm=fleet.faulty_ppm,
        error_ppb=terms.error_ppb,
        sabotage=fleet.sabotage,
        model=Share(sum(run.settled_wrong for run in model), len(model) * units),
        model_cost=fmean(model_costs),
        model_cost_error=_standard_error(model_costs),
        full=Share(sum(run.wrong for run in full), len(full) * units),
        full_cost=fmean(full_costs),
        full_cost_error=_standard_error(full_costs),
        audits=fmean(run.audits / units for run in full),
        failed=sum(run.failed for run in full),
        held=all(run.held for run in full),
        within_theta=bool(rate.held),
    )


def _standard_error(values: Sequence[float]) -> float:
    return stdev(values) / math.sqrt(len(values))


def _scenario(fleet: Fleet, terms: TableTerms, seeds: int, chance: random.Random) -> Scenario:
    """Return the cell as a scenario, with each peer's history in the publisher's records."""
    peers = zip(fleet.faulty(), fleet.records(chance), strict=True)
    adversary: Adversary = "on-off" if fleet.on_off else "sybil"
    volunteers = tuple(
        MachineKind(
            name=f"peer{number}",
            adversary=adversary if faulty else "",
            rate=fleet.sabotage,
            ring="ring",
            history=passed,
        )
        for number, (faulty, passed) in enumerate(peers)
    )
    job = JobPlan(
        publisher="publisher-0",
        units=fleet.units,
        confidence=1 - terms.error_ppb / 1e9,
        assume_faulty=terms.assumed_ppm / 1e6,
        audit=terms.audit_ppm(fleet.units) / 1e6,
        ringers=terms.ringers(fleet.units),
    )
    return Scenario(
        name="check",
        about="a cell of the credibility table",
        machines=(MachineKind(name="publisher", slots=0), *volunteers),
        jobs=(job,),
        expect=Expectation(wrong_share_max=terms.error_ppb / 1e9, seeds_min=seeds),
    )


def lines(made: CrossCheck) -> list[str]:
    """Format the comparison as text."""
    return [
        f"The table's model beside the full simulator, seed {made.seed}",
        f"{PEERS} peers with a history of {HISTORY} units each, publisher online; jobs of "
        f"{made.units} units, {MODEL_JOBS} in the model and {made.seeds} in the full simulator; "
        "faulty peers collude and lie on the share s.",
        "cost = executions per unit, audits and ringers included, with its standard error.",
        "",
        "   f  theta    s   model: wrong          cost   full: wrong          cost audits failed",
        *map(_line, made.cells),
        "",
        f"{'Passed' if made.agrees else 'FAILED'}: in the full simulator every checker must hold, "
        "and at most 1 - theta of the results may be wrong. Costs are not judged.",
    ]


def _line(cell: Compared) -> str:
    return (
        f"{cell.faulty_ppm / 1e6:4.2f} {1 - cell.error_ppb / 1e9:6g} {cell.sabotage:4.2f}   "
        f"{cell.model.rate:12.2%}  {cell.model_cost:4.2f} +- {cell.model_cost_error:4.2f}   "
        f"{cell.full.rate:11.2%}  {cell.full_cost:4.2f} +- {cell.full_cost_error:4.2f} "
        f"{cell.audits:6.2f} {cell.failed:6d}{'' if cell.agrees else '  FAILED'}"
    )
