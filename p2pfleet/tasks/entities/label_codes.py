"""Send a token's best label and its score as three float16 numbers, however many labels exist.

Votes compare integers exactly, so with a label's number two honest processors would disagree
wherever two labels nearly tie. Here the label is the direction of a vector in the plane, whose
length is the label's lead over the next one. Towards a tie the vector shrinks to almost nothing,
so it changes continuously, and the tolerance covers either winner. Floats keep their relative
precision near zero, so even a tiny lead has a readable direction.

The graph avoids TopK, because a publisher excuses the differing results of a model that has one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from p2pfleet.tables.inputs import Array

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

WIDTH = 3
LEAST_LEAD = 2.0**-14
"""It gives an exact tie a direction, and is a thirtieth of the tolerance for float16."""


def append_codes(graph: Graph, probabilities: str, labels: int) -> str:
    """Append the nodes that turn ``probabilities`` [rows, tokens, labels] into codes."""
    best = graph.cast(graph.add("ArgMax", probabilities, axis=2), np.int32)
    is_best = graph.cast(graph.add("Equal", best, graph.constant(np.arange(labels), np.int32)))
    own = graph.add("Mul", probabilities, is_best)
    score = graph.along("ReduceSum", own, 2)
    second = graph.along("ReduceMax", graph.add("Sub", probabilities, own), 2)
    lead = graph.add("Add", graph.add("Sub", score, second), graph.constant(LEAST_LEAD))
    angles = 2 * np.pi * np.arange(labels) / labels
    # Rounded, so that the model's bytes do not depend on the publisher's maths library.
    circle = np.stack([np.cos(angles), np.sin(angles)], axis=1).round(6) + 0.0
    direction = graph.add("MatMul", is_best, graph.constant(circle))
    return graph.add("Concat", graph.add("Mul", direction, lead), score, axis=2)


def read_codes(codes: Array, labels: int) -> tuple[list[int], list[float]]:
    """Return the label's number and the score of each of the ``codes`` [tokens, WIDTH]."""
    turns = np.arctan2(codes[:, 1], codes[:, 0]) / (2 * np.pi)
    return (np.rint(turns * labels).astype(int) % labels).tolist(), codes[:, 2].tolist()
