"""Read the outputs that a model declares, without loading it.

The model is parsed in this process: use this only for the publisher's own models, which its sandbox
has admitted.
"""

from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.sandbox.inside.admission.onnx_graph import Reader
from p2pfleet.sandbox.inside.admission.onnx_tensor import DTYPE_NAMES
from p2pfleet.sandbox.inside.admission.protobuf import Wire


def declared_outputs(model: bytes) -> tuple[DeclaredOutput, ...]:
    """Return the outputs of an admitted model, in the order in which a child writes them."""
    graph = Reader(Wire(model)).model().graph
    # onnxruntime holds only what a node computes to its declared type.
    given = {one.name for one in graph.inputs} | {one.name for one in graph.initializers}
    given |= {one.values.name for one in graph.sparse}
    return tuple(
        DeclaredOutput(
            value.name.decode(),
            None
            if value.kind is None or value.name in given
            else DTYPE_NAMES.get(value.kind.dtype),
            None if value.kind is None else value.kind.shape,
        )
        for value in graph.outputs
    )


def free_input_axes(model: bytes) -> int:
    """Return the most free axes that an input of an admitted model has; 1 for an unknown shape."""
    graph = Reader(Wire(model)).model().graph
    shapes = (None if value.kind is None else value.kind.shape for value in graph.inputs)
    return max((1 if shape is None else shape.count(None) for shape in shapes), default=0)
