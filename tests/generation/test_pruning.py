"""Skipped spellings stay within a job's tolerance, and never decide a label."""

from itertools import combinations

import numpy as np
import pytest

from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules.comparison import allowance, within
from p2pfleet.core.wire.generation import draft_of, prompt_bundle
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.publishing.node.submit.generation.trial import CHOICES_TOLERANCE, PRUNED_TOLERANCE
from p2pfleet.runtime.executor.comparison import tie_may_explain, verdict
from p2pfleet.runtime.executor.drafts import Drafts, skippable_under
from p2pfleet.sandbox.inside.generation.masks import read_masks
from p2pfleet.sandbox.inside.generation.whole_choices import ChoiceScores
from tests.generation.masked import CHOSEN
from tests.support.generation.groups import Grouped
from tests.support.generation.labels import calls, entry, model  # noqa: F401
from tests.support.generation.masks import GREEDY, PROMPTS

SKIPPABLE = skippable_under(PRUNED_TOLERANCE)
RULE = allowance(PRUNED_TOLERANCE, "probabilities", "float32")


def searched(choices, after, skippable=0, chains=None, prunes=True):
    """Return the output and the number of nodes read. Token 0 ends a choice."""
    scores, count = ChoiceScores(*read_masks(entry(choices)), prunes, skippable), 0
    while nodes := [node for chain in scores.unread()[:chains] for node in chain]:
        count += len(nodes)
        for node in nodes:
            scores.see(node, np.log(np.float32(after[node]) + 1e-30))
    weights = np.exp(scores.weights())
    return np.append(weights / weights.sum(), weights.sum()), count


def test_any_two_searches_agree_within_the_tolerance():
    choices = 1, 1, -1, 2, 1, -2, 1, 2, -1, 3, -2, 2, 2, -1, 3, 3
    nodes = (), (1,), (2,), (3,), (1, 1), (2, 1), (1, 2), (2, 2), (3, 3)
    random, worst = np.random.default_rng(0), 0
    for _ in range(200):
        after = dict(zip(nodes, np.exp(random.normal(0, 3, (len(nodes), 4))), strict=True))
        ways = (0, None, False), (0, 1), (SKIPPABLE, 1), (SKIPPABLE, None)
        exact, *others = found = [searched(choices, after, *way)[0] for way in ways]
        worst = max(worst, *(np.abs(one - exact).max() / one.max() for one in others))
        for one, other in combinations(found, 2):
            assert within(np.abs(one - other).max(), min(one.max(), other.max()), RULE)
            assert one[:-1].argmax() == other[:-1].argmax()
    assert 0.002 < worst <= 0.005


@pytest.mark.parametrize(("second", "nodes"), [(500, 3), (997, 4)])
def test_a_spelling_is_read_if_it_could_decide_the_label(second, nodes):
    """The second choice has a further spelling, which weighs 4 until it turns out not to end."""
    after = {(): [0, 1000, second, 4], (1,): [1, 0, 0, 0], (2,): [1, 0, 0, 0], (3,): [0, 1, 0, 0]}
    found, count = searched((1, -2, 2, -1, 3), after, SKIPPABLE)
    assert (found[:-1].argmax(), count) == (0, nodes)


def test_only_a_job_whose_tolerance_allows_it_reads_fewer_spellings(calls):  # noqa: F811
    inputs = [prompt_bundle(one, mask=CHOSEN) for one in PROMPTS]
    old, new = (
        Drafts(RunOptions(decoding=GREEDY), one, False, bytes(16))
        for one in (CHOICES_TOLERANCE, PRUNED_TOLERANCE)
    )
    assert [old.prompt(one, b"") for one in inputs] == inputs
    right, before = Grouped(model(), GREEDY)(inputs), sum(rows for _, rows in calls)
    for drafts in ([b""] * len(inputs), map(draft_of, right)):
        calls.clear()
        found = Grouped(model(), GREEDY)(list(map(new.prompt, inputs, drafts, strict=False)))
        assert sum(rows for _, rows in calls) < 0.9 * before
        assert {*map(verdict, found, right, [PRUNED_TOLERANCE] * len(right), strict=False)} == {
            "same"
        }


@pytest.mark.parametrize(
    ("error", "expected"), [(0.005, "same"), (0.014, "near"), (0.016, "different")]
)
def test_the_wider_tolerance_does_not_widen_what_goes_unpenalised(error, expected):
    false, right = (
        encode_bundle((Tensor("probabilities", "float32", (2,), np.float32([0.5, x]).tobytes()),))
        for x in (0.2 + error, 0.2)
    )
    assert verdict(false, right, PRUNED_TOLERANCE) == expected
    for tolerance in (PRUNED_TOLERANCE, CHOICES_TOLERANCE):
        excused = tie_may_explain(false, right, tolerance, batched=False, ranks=False)
        assert excused == (expected != "different")
