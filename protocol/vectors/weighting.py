"""Vectors for ``weights.md``: which references to the weights are admitted."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from onnx import TensorProto, helper

from p2pfleet.sandbox.inside.admission import Refusal, admit

WEIGHTS_BYTES = 8192


def _entries(location: str = "weights", offset: str = "0", length: str = "4096") -> list[list[str]]:
    return [["location", location], ["offset", offset], ["length", length]]


def weights() -> Iterable[dict[str, Any]]:
    """Each case is a float32 initialiser of the main graph."""
    places = ("Weights", "./weights", "weights\0", "", "/dev/zero", "*/_ORT_MEM_ADDR_/*")
    offsets = ("64", "4096", "4160", "4", "-64", "+64", "064", " 64", "", "0x40", str(2**64))
    for floats, entries in (
        (1024, _entries()),
        *((1024, _entries(location=place)) for place in places),
        *((1024, _entries(offset=offset)) for offset in offsets),
        (2048, _entries(length="8192")),
        (2049, _entries(length="8196")),
        (2048, _entries()),
        (1024, _entries(length="8192")),
        (1023, _entries(length="4092")),
        (1024, _entries()[:2]),
        (1024, _entries()[::-1]),
        (1024, [*_entries(), ["location", "weights"]]),
        (1024, [*_entries(), ["checksum", "0"]]),
    ):
        tensor = TensorProto(name="w", data_type=1, dims=[floats], data_location=1)
        for key, value in entries:
            tensor.external_data.add(key=key, value=value)
        result = helper.make_tensor_value_info("y", 1, [floats])
        graph = helper.make_graph(
            [helper.make_node("Neg", ["w"], ["y"])], "g", [], [result], [tensor]
        )
        model = helper.make_model(graph).SerializeToString()
        case = {"entries": entries, "floats": floats, "weights_bytes": WEIGHTS_BYTES}
        try:
            admit(model, contrib_ops=None, weights_bytes=WEIGHTS_BYTES)
        except Refusal:
            yield {**case, "admitted": False}
        else:
            yield {**case, "admitted": True}
