"""Zero-shot classification: ask an entailment model whether each text implies each label."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import Truncated
from p2pfleet.tasks.class_scores import class_labels, class_logits
from p2pfleet.tasks.model_config import interpreting, read_json
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.text.encoder import TextEncoder

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

TEMPLATE = "This example is {}."
_ABSENT = -1


def hypotheses(labels: Sequence[str], template: object) -> list[str]:
    """Put each label into ``template``. Raises :class:`P2pfleetError` if it has no place for it."""
    try:
        if isinstance(template, str) and template.format("a") != template.format("b"):
            return [template.format(label) for label in labels]
    except LookupError, ValueError, AttributeError, TypeError:
        pass
    raise usage_error(
        f"{option('template')} cannot be {template!r:.200}.",
        f"Give a sentence with one {{}} for the label, such as {TEMPLATE!r}.",
    )


class HypothesisEncoder(TextEncoder):
    """Pairs each text with every hypothesis, so that one row is several rows of the model.

    A row is an array [tokens, 2, hypotheses], in which shorter pairs are filled with ``_ABSENT``.
    """

    def __init__(
        self, graph: Graph, source: ModelSource, max_tokens: int | None, sentences: Sequence[str]
    ) -> None:
        super().__init__(graph, source, max_tokens, pairs="OnlyFirst")
        self._sentences = sentences
        self.window = max(256, TextEncoder.window // len(sentences))
        if not self._pads or graph.most_rows:
            raise usage_error(
                f"{graph.name} cannot take several labels in one batch.",
                "Use a model with a padding token, an attention mask and a dynamic batch size.",
            )
        if (needed := self.length("")) >= self.limit:
            raise usage_error(
                f"the longest label takes {needed} tokens with its template; the limit of "
                f"{self.limit} leaves no room for text.",
                f"Shorten it, or raise {option('max_tokens')}.",
            )

    def length(self, text: str) -> int:
        """Count the tokens of ``text`` with the longest hypothesis."""
        return max(len(self.tokenizer.encode(text, one)) for one in self._sentences)

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return the pairs of each item, or its fault."""
        return [self._row(item) for item in items]

    def _row(self, item: object) -> Array | BadItem:
        before = self._truncated
        found = super().encode([(item, one) for one in self._sentences])
        self._truncated = min(self._truncated, before + 1)
        pairs = [one for one in found if not isinstance(one, BadItem)]
        if len(pairs) < len(found):
            return next(one for one in found if isinstance(one, BadItem))
        if len(set(map(self._ends, pairs))) > 1:
            return BadItem("the model's end token is in a label, or where the text is truncated")
        row = np.full((max(map(len, pairs)), 2, len(pairs)), _ABSENT, np.int32)
        for at, pair in enumerate(pairs):
            row[: len(pair), :, at] = pair
        return row.view(Truncated) if self._truncated > before else row

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many texts a unit may have. All pairs of a text are in one unit."""
        return max(1, super().rows_per_unit(longest, large) // len(self._sentences))

    def can_join(self, longest: Array, row: Array) -> bool:
        """Whether the pairs of ``row`` may share a unit with those of ``longest``."""
        return super().can_join(longest[:, :, 0], row[:, :, 0])

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the model's inputs, with the pairs of a text in consecutive rows."""
        pairs = (pair for row in rows for pair in np.moveaxis(row, 2, 0))
        return super().batch([pair[pair[:, 0] != _ABSENT] for pair in pairs])


def score_labels(graph: Graph, source: ModelSource, output: str, count: int, multi: bool) -> None:
    """Make ``output`` [texts, labels] the graph's only output, as transformers' pipeline scores it.

    Raises:
        P2pfleetError: The model has no class for entailment, or does not give logits.
    """
    logits = class_logits(graph)
    classes = class_labels(graph, source, logits, [])
    with interpreting(source, "label2id in config.json"):
        stated = read_json(source, "config.json").get("label2id") or {}
        numbers = (*stated.items(), *((name, at) for at, name in enumerate(classes)))
        entailment = next((int(at) for name, at in numbers if is_entailment(name)), -1)
    if len(classes) < 2 or not 0 <= entailment < len(classes):
        raise usage_error(
            f"{option('labels')} needs a model with the class 'entailment' (label2id in "
            f"config.json), but {graph.name} has {', '.join(classes[:5])!r:.200}.",
            "Use a model for natural language inference, such as hf:facebook/bart-large-mnli.",
        )
    if graph.is_probability(logits.name):
        raise usage_error(
            f"{option('labels')} needs logits, but {graph.name} gives probabilities.",
            "Export the model without its final softmax.",
        )
    values = graph.cast(logits.name)

    def column(number: int) -> str:
        return graph.add("Gather", values, graph.constant([number], np.int64), axis=1)

    scores, apart = column(entailment), multi or count == 1
    if apart:
        scores = graph.add("Sub", scores, column(0 if entailment else len(classes) - 1))

    def by_text(pairs: str) -> str:
        texts = graph.add("Reshape", pairs, graph.constant([-1, count], np.int64))
        return graph.add("Sigmoid", texts) if apart else graph.add("Softmax", texts, axis=1)

    graph.finish(scores, output, logits, count, regroup=by_text)


def is_entailment(label: str) -> bool:
    """Whether a class of this name means that the first text implies the second."""
    return label.lower().startswith("entail")
