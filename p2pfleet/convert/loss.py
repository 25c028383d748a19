"""Measure how far rounded weights move a language model's predictions for a test text."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from p2pfleet.convert.loading import LoadedModel
from p2pfleet.sandbox.inside.generation.layout import Layout
from p2pfleet.sandbox.inside.work import output_shapes
from p2pfleet.tables.inputs import Array

PASSAGE = (
    "I bought this kettle in March, after the old one had started to leak. It boils a litre of "
    "water in about three minutes, and the handle stays cool. The lid, however, is so stiff that "
    "my mother cannot open it, and customer service took two weeks to answer. I would give it "
    "three stars out of five.\n\n"
    "The city council voted on Tuesday to close the old bridge to cars. Engineers had found cracks "
    "in two of its pillars, and repairs are expected to cost more than four million euros. Shop "
    "owners on the north bank fear that they will lose customers, while cyclists welcomed the "
    "decision.\n\n"
    "In a randomised trial, 412 patients with high blood pressure received either the drug or a "
    "placebo for six months. Blood pressure fell in both groups, but the difference between them "
    "was not statistically significant. The most common side effects were headache and nausea.\n\n"
    "Question: Was the review of the kettle positive, negative or mixed?\n"
    "Answer: It was mixed, because the writer likes its speed but complains about the lid.\n"
    '{"product": "kettle", "stars": 3, "sentiment": "mixed"}'
)


def logits_of(path: Path, tokens: Sequence[int]) -> Array:
    """Return a decoder's logits after each token. Raises :class:`ModelError`."""
    loaded = LoadedModel(path, decoder=True)
    model = loaded.model
    layout = Layout(model.inputs, model.outputs, partial(output_shapes, loaded.graph))
    empty = [one.empty for one in layout.caches]
    feeds = layout.feeds([tokens], empty, np.ones((1, len(tokens)), np.int64))
    found: Array = loaded.run({one.name: feeds[one.name] for one in model.inputs})["logits"][0]
    return found


def measure_loss(original: Array, rounded: Array) -> dict[str, float]:
    """Compare the logits of two models for one text. The divergence is in nats."""
    divergences = []
    for rows in zip(original, rounded, strict=True):
        one, other = (row - np.logaddexp.reduce(row.astype(np.float64)) for row in rows)
        divergences.append(np.exp(one) @ np.nan_to_num(one - other))
    return {
        "tokens": len(original),
        "same_next_token": float(np.mean(original.argmax(1) == rounded.argmax(1))),
        "kl_divergence": max(0.0, float(np.mean(divergences))),
    }
