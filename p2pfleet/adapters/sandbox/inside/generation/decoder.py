"""A decoder as a model whose units are prompts and whose outputs are answers."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from ..bundle import Entry
from ..model import Model, ModelError, Spec
from ..terms import ChildLimits
from ..work import output_shapes
from .layout import Layout
from .loop import Answer
from .sampling import SKETCH_COLUMNS, Sampling

INPUTS = (
    Spec("prompt", "int32", (None,)),
    Spec("max_tokens", "int32", ()),
    Spec("stream", "int64", ()),
)
CHECK_INPUTS = (Spec("draft", "int32", (None,)), Spec("gap", "float64", ()))
"""What the node appends to a unit's input to have a draft checked."""
OUTPUTS = (Spec("tokens", "int32", (None,)), Spec("sketch", "float32", (None, SKETCH_COLUMNS)))


def load(model: memoryview, terms: ChildLimits, weights: memoryview | None = None) -> Model:
    """Load a child's model as its terms say. Raises :class:`ModelError`."""
    build = (
        partial(Model, model.tobytes) if terms.decoding is None else partial(Decoder, model, terms)
    )
    return build(
        contrib_ops=terms.contrib_ops, full_optimization=terms.full_optimization, weights=weights
    )


class Decoder(Model):
    """Runs the decoding loop. The KV cache and the logits never leave it."""

    def __init__(self, model: memoryview, terms: ChildLimits, **options: Any) -> None:
        super().__init__(model.tobytes, **options)
        assert terms.decoding is not None
        self._max_tokens, self._ends, self._temperature, self._top_p, self._seed = terms.decoding
        self._layout = Layout(self.inputs, self.outputs, lambda: output_shapes(model))
        self.inputs, self.outputs = INPUTS, OUTPUTS
        self._unranked = frozenset()

    def call_shapes(self, unit: list[Any]) -> list[Any]:
        """Return the shapes of one pass over the whole prompt."""
        (length,) = dict(unit).get("prompt", (1,))
        feeds = self._layout.feeds([0] * length, [one.empty for one in self._layout.caches], 0)
        return [(name, array.shape) for name, array in feeds.items()]

    def _expected(self, entries: list[Entry]) -> tuple[Spec, ...]:
        checking = INPUTS + CHECK_INPUTS
        return checking if len(entries) == len(checking) else INPUTS

    def _call(self, feeds: dict[str, Any]) -> list[Any]:
        prompt, limit = feeds["prompt"].tolist(), min(int(feeds["max_tokens"]), self._max_tokens)
        if not prompt or min(prompt) < 0 or limit < 1:
            raise ModelError(
                "input", "a prompt needs at least one token, none negative, and max_tokens >= 1"
            )
        sampling = Sampling(self._temperature, self._top_p, self._seed, int(feeds["stream"]))

        def answer(draft: list[int], gap: float) -> list[Any]:
            found = Answer(self._session.run, self._layout, sampling, self._ends, limit)
            found.write(prompt, draft, gap)
            return [np.array(found.tokens, np.int32), np.array(found.sketch, np.float32)]

        if "draft" in feeds:
            try:
                return answer(feeds["draft"].tolist(), float(feeds["gap"]))
            except ModelError:
                raise
            except Exception:  # noqa: S110
                # A stranger's draft, such as one with unknown token ids, must not fail the unit.
                pass
        return answer([], 0)
