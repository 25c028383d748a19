"""Read from a decoder's graph how much memory each of its texts takes, without loading it."""

from __future__ import annotations

from functools import partial

from ..admission.onnx_graph import Reader, Value
from ..admission.protobuf import BadMessage, Buffer, Wire
from ..admission.refusal import Refusal
from ..units import ModelError, Spec
from ..work import output_shapes
from .layout import Layout


def cache_size(model: Buffer) -> tuple[int, int]:
    """Return the float32 bytes of one position and of a text's states; zeros if it is no decoder.

    The model must have been admitted.
    """
    try:
        graph = Reader(Wire(model)).model().graph
        defaults = {tensor.name for tensor in graph.initializers}
        inputs = [_spec(value) for value in graph.inputs if value.name not in defaults]
        layout = Layout(inputs, list(map(_spec, graph.outputs)), partial(output_shapes, model))
    except (BadMessage, Refusal, ModelError):
        return 0, 0
    return layout.token_bytes, layout.state_bytes


def _spec(value: Value) -> Spec:
    shape = () if value.kind is None else value.kind.shape or ()
    return Spec(value.name.decode(errors="replace"), "float32", tuple(shape))
