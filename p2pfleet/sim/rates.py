"""Check what takes many runs to judge: the mean share of wrong results, and the printed bound."""

import math
from collections.abc import Sequence

import msgspec

from p2pfleet.core.rules.error_bound import CONFIDENCE
from p2pfleet.sim.run import Outcome
from p2pfleet.sim.scenario import Scenario

SIGNIFICANCE = 0.001


class BoundRate(msgspec.Struct, frozen=True):
    """How many jobs ``printed`` an error bound, and in how many of them it ``missed``."""

    scenario: str
    printed: int
    missed: int
    held: bool

    def __str__(self) -> str:
        verdict = "held" if self.held else f"too often for {CONFIDENCE:.0%} confidence: FAILED"
        return f"The printed bound missed in {self.missed} of {self.printed} jobs: {verdict}."


def bound_rate(outcomes: Sequence[Outcome]) -> BoundRate:
    """Test whether the bounds of these runs miss more often than their confidence allows.

    A job that its publisher executed in full cannot miss, and is left out.
    """
    bounds = [b for outcome in outcomes for b in outcome.bounds if b.executed < b.settled]
    count, missed = len(bounds), sum(bound.missed for bound in bounds)
    fewer = math.fsum(
        math.exp(
            math.log(math.comb(count, some))
            + some * math.log(1 - CONFIDENCE)
            + (count - some) * math.log(CONFIDENCE)
        )
        for some in range(missed)
    )
    return BoundRate(outcomes[0].scenario, count, missed, held=1 - fewer >= SIGNIFICANCE)


class WrongRate(msgspec.Struct, frozen=True):
    """The measured ``wrong_share`` beside its bound; ``held`` is ``None`` with too few seeds."""

    scenario: str
    seeds: int
    seeds_min: int
    wrong_share: float
    wrong_share_max: float
    held: bool | None

    def __str__(self) -> str:
        verdicts = {
            True: "held",
            False: "EXCEEDED",
            None: f"not checked, use --seeds {self.seeds_min} or more",
        }
        return (
            f"Wrong settled results: {self.wrong_share:.2%} on average; the bound is "
            f"{self.wrong_share_max:.2%}: {verdicts[self.held]}."
        )


def wrong_rate(scenario: Scenario, outcomes: Sequence[Outcome]) -> WrongRate | None:
    """Compare the runs of a scenario with its ``wrong_share_max``.

    Fewer than ``seeds_min`` runs cannot pass. They fail if the bound would be exceeded even with no
    wrong result in the missing runs.

    Args:
        scenario: The scenario that was run.
        outcomes: One outcome per seed, at least one.

    Returns:
        The comparison, or ``None`` if the scenario states no such bound.
    """
    bound, seeds_min = scenario.expect.wrong_share_max, scenario.expect.seeds_min
    if bound is None:
        return None
    seeds, units = len(outcomes), outcomes[0].units
    wrong = sum(outcome.wrong for outcome in outcomes)
    held: bool | None = wrong / (max(seeds, seeds_min) * units) <= bound
    if held and seeds < seeds_min:
        held = None
    return WrongRate(scenario.name, seeds, seeds_min, wrong / (seeds * units), bound, held)
