"""Send one small integer for each token, from which the graph computes all inputs of the model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.pooling import CUMSUM_OPSET

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value


@dataclass(frozen=True, slots=True)
class TokenCodes:
    """A token's code is ``1 + id + type * ids``, and padding is 0.

    Padding thus differs from the padding token, which a text may contain. Codes travel as uint8
    [rows, tokens, width], low byte first: the WebGPU engine of tabs has no 16-bit integers.

    Attributes:
        ids: One more than the highest token id.
        types: One more than the highest token type.
    """

    ids: int
    types: int

    @classmethod
    def of(
        cls, spec: Mapping[str, Any], special: Sequence[int], *, pairs: bool, has_types: bool
    ) -> TokenCodes:
        """Return the codes for the tokenizer ``spec``, which adds the ids ``special`` to a text."""
        vocabulary = spec["model"]["vocab"]
        own = vocabulary.values() if isinstance(vocabulary, dict) else [len(vocabulary) - 1]
        added = [token["id"] for token in spec.get("added_tokens") or ()]
        # The library may renumber added tokens, from the end of the vocabulary.
        highest = max([max(own, default=0) + len(added), *added, *special])
        types = max([int(pairs), *_types(spec.get("post_processor"), pairs)]) if has_types else 0
        return cls(highest + 1, types + 1)

    @property
    def width(self) -> int:
        """The fewest bytes that hold every code."""
        return ((self.ids * self.types).bit_length() + 7) // 8

    def encode(self, ids: Array, types: Array, mask: Array) -> Array:
        """Return the codes of a padded batch."""
        assert (ids * mask).max() < self.ids
        assert types.max() < self.types
        codes = ((1 + ids + types * self.ids) * mask).astype("<u4")
        return np.ascontiguousarray(codes[:, :, None].view(np.uint8)[:, :, : self.width])

    def decode(
        self, graph: Graph, inputs: Mapping[str, Value], pad: int, first_position: int
    ) -> tuple[str, dict[str, Value]]:
        """Compute the ``inputs`` of a finished graph, which are given by role, from the codes.

        Returns:
            The name of the input that takes the codes, and the inputs that remain beside it.
        """
        name = "tokens" if all(one.name != "tokens" for one in inputs.values()) else "token_codes"
        graph.free(name)

        def apply(operator: str, left: str, number: int) -> str:
            return graph.add(operator, left, graph.constant(number, np.int32))

        # Only integer arithmetic: comparisons and Where do not exist for integers in old opsets.
        octets, count = graph.cast(name, np.int32), self.ids * self.types
        places = (graph.constant(at, np.int64) for at in reversed(range(self.width)))
        codes, *lower = (graph.add("Gather", octets, place, axis=2) for place in places)
        for octet in lower:
            codes = graph.add("Add", apply("Mul", codes, 256), octet)
        mask = apply("Div", apply("Add", codes, count - 1), count)
        found = {"mask": mask, "ids": graph.add("Sub", codes, mask)}
        if "types" in inputs:
            found["types"] = apply("Div", found["ids"], self.ids)
            found["ids"] = graph.add("Sub", found["ids"], apply("Mul", found["types"], self.ids))
        if pad:
            found["ids"] = graph.add("Sub", found["ids"], apply("Mul", apply("Sub", mask, 1), pad))
        if "positions" in inputs and graph.opset >= CUMSUM_OPSET:
            ones, axis = apply("Add", apply("Mul", mask, 0), 1), graph.constant(1, np.int64)
            found["positions"] = apply("Add", graph.add("CumSum", ones, axis), first_position - 1)
        results = {
            inputs[role].name: graph.cast(result, inputs[role].dtype)
            for role, result in found.items()
            if role in inputs
        }
        graph.replace_inputs(results, name, self.width, like=inputs["ids"].name)
        return name, {role: one for role, one in inputs.items() if role not in found}


def _types(processor: object, pairs: bool) -> Iterator[int]:
    """Yield the token types that a tokenizer's templates give to a text or a pair."""
    if isinstance(processor, dict):
        if isinstance(processor.get("type_id"), int):
            yield processor["type_id"]
        processor = [part for key, part in processor.items() if pairs or key != "pair"]
    if isinstance(processor, list):
        for part in processor:
            yield from _types(part, pairs)
