"""A choice that a near tie decides is near, and any other difference is not."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.rules.comparison import TIE_MARGINS, TIED_CHOICES
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.runtime.executor.comparison import same_but_for_ties, verdict


def bundle(choices=(1, 2, 3, 4), margins=(5, 0.001, 2, 3), score=-1, other=(7, 7, 7, 7)):
    arrays = {
        TIED_CHOICES: np.array([choices, other], np.int32),
        TIE_MARGINS: np.array([margins, (9, 9, 9, 9)], np.float32),
        "scores": np.array([[score], [-2]], np.float32),
    }
    tensors = (Tensor(name, a.dtype.name, a.shape, a.tobytes()) for name, a in arrays.items())
    return encode_bundle(tuple(tensors))


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [
        ({"margins": (5, 0.0012, 2, 3)}, "same"),
        ({"choices": (1, 8, 9, 9), "margins": (5, 0.002, 7, 0.5), "score": -3}, "near"),
        (
            {"choices": (8, 2, 3, 4), "margins": (0, 0.001, 2, 3)},
            "different",
        ),  # only they see a tie
        ({"choices": (1, 8, 9, 9), "margins": (5, 1, 2, 3)}, "different"),  # only we do
        ({"choices": (1, 8, 9, 9), "margins": (5, np.nan, 2, 3)}, "different"),
        ({"choices": (1, 2, 9, 9), "margins": (5, 0.001, 0, 3)}, "different"),  # after the tie
        ({"choices": (1, 8, 9, 9), "margins": (1, 0.001, 2, 3)}, "different"),  # wrong before it
        ({"choices": (1, 8, 9, 9), "other": (7, 7, 7, 8)}, "different"),  # in another row
        ({"score": -3}, "different"),
    ],
)
def test_verdicts(theirs, expected):
    assert verdict(bundle(**theirs), bundle(), Tolerance()) == expected


def test_a_spot_check_allows_a_tie_and_nothing_else_that_is_near():
    pair = bundle(choices=(1, 8, 9, 9), score=-3), bundle(score=-1.005)
    assert [verdict(one, bundle(), Tolerance()) for one in pair] == ["near", "near"]
    assert [same_but_for_ties(one, bundle(), Tolerance()) for one in pair] == [True, False]
