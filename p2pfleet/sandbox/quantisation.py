"""Detect models that quantise their activations (``protocol/comparison.md``).

Rounding to eight bits turns a difference in the last digit into a whole quantisation step, so such
models differ between numeric classes by several per cent. The model is parsed in this process: use
this only for the publisher's own models.
"""

from p2pfleet.sandbox.inside.admission.onnx_graph import Reader
from p2pfleet.sandbox.inside.admission.protobuf import Wire
from p2pfleet.sandbox.inside.admission.quantisation import quantises


def is_quantised(model: bytes) -> bool:
    """Tell whether a model has a quantising operator, in any subgraph or function.

    Raises:
        BadMessage, Refusal: It is malformed. An admitted model is not.
    """
    return quantises(Reader(Wire(model)).model())
