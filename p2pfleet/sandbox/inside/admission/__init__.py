"""Model admission: static checks that run before onnxruntime reads the model.

    bytes -> protobuf (wire format) -> onnx_tensor, onnx_graph (the relevant parts)
          -> walk (every node, once) -> rules (one function each)

Runs in a child on untrusted bytes, using only the standard library. Work is bounded:
fields are counted, nesting is limited and large data is not copied.
"""

from __future__ import annotations

from typing import NamedTuple

from .arithmetic import FLOAT_PRODUCTS, UNFUSED, Conversion, conversion_of, declared_mode
from .contrib import REVIEWED, STATE_OPERATORS
from .onnx_graph import Reader
from .protobuf import BadMessage, Buffer, Wire
from .quantisation import quantises
from .refusal import Refusal
from .walk import Walk
from .weights import bind_weights, packed_bytes

__all__ = ["AN_ONNX_MODEL", "Admitted", "Refusal", "admit", "needs_of"]

AN_ONNX_MODEL = "an ONNX model"

_ORT_FORMAT = b"ORTM"
_PRODUCTS = frozenset(("FusedGemm", "FusedMatMul", "Gemm", "MatMul", "MatMulNBits"))
_FEW_TENSORS = 64
"""A model with more inputs, or more outputs, has the need ``many_tensors``."""


class Admitted(NamedTuple):
    """What onnxruntime does not tell of a model that was admitted."""

    unranked: frozenset[str]
    """Inputs for which the model declares no shape at all, not even a number of axes."""

    contrib_used: frozenset[str] = frozenset()
    """The com.microsoft operators that the model uses."""

    quantised: bool = False

    packs: bool = False
    """Whether onnxruntime is to make a packed copy of the weights beside the model."""

    packed_bytes: int = 0
    """About how large that copy is; at most the size of the weights."""

    mode: str = ""
    """How its metadata asks onnxruntime to treat DequantizeLinear."""

    conversion: Conversion = "always"


def admit(
    model: Buffer, *, contrib_ops: bool | None, weights_bytes: int = 0, prepack: bool = False
) -> Admitted:
    """Check a model against every rule.

    Args:
        model: The bytes of an ONNX file.
        contrib_ops: Which com.microsoft operators are allowed: the reviewed list (``None``), none,
            or all that no other rule refuses.
        weights_bytes: The size of the weights that the job has beside the model.
        prepack: Whether the job wants those packed. A model with MatMulNBits always does, since
            that would otherwise unpack its matrix to float32 in every call.

    Returns:
        What the checks learned about the model.

    Raises:
        Refusal: The model breaks a rule.
    """
    if bytes(model[4:8]) == _ORT_FORMAT:
        raise Refusal(AN_ONNX_MODEL, "it", "it is in onnxruntime's ORT format, not ONNX")
    wire = Wire(model)
    try:
        onnx_model = Reader(wire).model()
        if weights_bytes:
            bind_weights(wire, onnx_model.graph, weights_bytes)
        walk = Walk(wire, onnx_model, contrib_ops=contrib_ops)
        walk.run()
        mode, conversion = declared_mode(onnx_model), conversion_of(wire, onnx_model)
    except BadMessage as error:
        raise Refusal(AN_ONNX_MODEL, "it", str(error)) from None
    graph = onnx_model.graph
    constants = {tensor.name for tensor in graph.initializers}
    has_n_bits = "MatMulNBits" in walk.contrib_used or mode == FLOAT_PRODUCTS
    packs = bool(weights_bytes) and (prepack or has_n_bits)
    return Admitted(
        frozenset(
            value.name.decode()
            for value in graph.inputs
            if value.name not in constants and (value.kind is None or value.kind.shape is None)
        ),
        frozenset(walk.contrib_used),
        quantises(onnx_model),
        packs,
        min(weights_bytes, packed_bytes(wire, graph, _PRODUCTS)) if packs else 0,
        mode,
        conversion,
    )


def needs_of(admitted: Admitted, tensors: int) -> tuple[str, ...]:
    """Return the needs of a model that has at most ``tensors`` inputs, and as many outputs."""
    needed = {
        "all_contrib_ops": not admitted.contrib_used <= REVIEWED,
        "contrib_ops": bool(admitted.contrib_used),
        FLOAT_PRODUCTS: admitted.mode == FLOAT_PRODUCTS,
        "many_tensors": tensors > _FEW_TENSORS,
        "state_ops": bool(admitted.contrib_used & STATE_OPERATORS),
        UNFUSED: admitted.mode == UNFUSED,
    }
    return tuple(name for name in needed if needed[name])
