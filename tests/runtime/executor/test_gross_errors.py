"""Test the distinction between faults in any numeric class and differences due to a near tie."""

import numpy as np
import pytest
from onnx import helper

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.runtime.executor.outputs import Outputs
from p2pfleet.runtime.executor.signature import Signature
from tests.sandbox.models import bundle

SCORES, LABELS = np.arange(8, dtype=np.float32), np.arange(8)
OWN = bundle(label=LABELS, score=SCORES)
ONE_LABEL = bundle(label=LABELS.clip(1), score=SCORES + np.float32(1e-6))
ONE_SCORE = bundle(label=LABELS, score=SCORES.clip(1))


@pytest.mark.parametrize(
    ("operator", "theirs", "expected"),
    [
        ("ArgMax", [ONE_LABEL], "discrete"),
        ("ArgMax", [ONE_SCORE] + [OWN] * 99, "different"),
        ("ArgMax", [bundle(label=LABELS + 1, score=SCORES)], "different"),
        ("ArgMax", [ONE_LABEL] * 8, "different"),
        ("NonMaxSuppression", [bundle(label=LABELS[1:], score=SCORES[1:])], "discrete"),
        ("TopK", [ONE_SCORE] * 4 + [OWN] * 4, "discrete"),
        ("TopK", [ONE_SCORE] * 5 + [OWN] * 3, "different"),
        ("TopK", [b"no bundle"], "different"),
    ],
    ids=range(8),
)
def test_only_what_a_tie_can_change_is_excused(packs, operator, theirs, expected):
    graph = helper.make_graph([helper.make_node(operator, ["x"], ["y"])], "g", [], [])
    model = packs.add(helper.make_model(graph).SerializeToString())
    outputs = Outputs(packs, None, b"", b"", None, lambda _: False)
    sides = encode_batch(theirs), encode_batch([OWN] * len(theirs))
    assert outputs.verdict(*sides, Tolerance(), model, True) == expected


@pytest.mark.parametrize(("task", "executed"), [(True, [1, 2]), (False, [])])
def test_a_task_does_not_take_a_volunteers_word_for_nan(task, executed):
    layout = RowLayout(outputs=(("y", (None,)),), task=task)
    signature = Signature([DeclaredOutput("y", "float32", (None,))], layout)
    bundles = [bundle(y=np.float32([1, value])) for value in (2, np.nan, -np.inf)]
    assert signature.suspects(bundles, [2] * 3) == executed
