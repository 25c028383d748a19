"""Read the modules of a sentence-transformers model, and append those after pooling to a graph."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.model_config import ADVICE, check_fields, interpreting, read_json

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

MODEL_CONFIG = "config_sentence_transformers.json"
WEIGHTS = "model.safetensors"
AFTER_POOLING = ("Dense", "Normalize", "Dropout")

_VECTOR = (None, "sentence_embedding")
_ROUTES = {"module_input_name": _VECTOR, "module_output_name": _VECTOR}
_OPERATORS = {"Tanh": "Tanh", "Sigmoid": "Sigmoid", "ReLU": "Relu"}


@dataclass(frozen=True, slots=True)
class Module:
    """An entry of ``modules.json``. A class of another library keeps its full name as ``kind``."""

    kind: str
    path: str

    def file(self, name: str) -> str:
        """Return the relative path of the module's file ``name``."""
        return f"{self.path}/{name}" if self.path else name


def read_modules(source: ModelSource) -> list[Module]:
    """Return the model's modules in order; none if it has no ``modules.json``."""
    found = []
    with interpreting(source, "modules.json"):
        for one in read_json(source, "modules.json", list):
            kind = one["type"]
            own = kind.startswith("sentence_transformers.")
            found.append(Module(kind.rpartition(".")[2] if own else kind, str(one.get("path", ""))))
    return found


def check_no_modules(source: ModelSource, *, scores_tokens: bool = False) -> None:
    """Raise :class:`P2pfleetError` if a cross-encoder computes its score in further modules.

    With ``scores_tokens``, the graph includes the module LogitScore, as a conversion's does.
    """
    if read_json(source, MODEL_CONFIG).get("model_type") != "CrossEncoder":
        return
    for at, module in enumerate(read_modules(source)):
        if scores_tokens and (at, module.kind) == (1, "LogitScore"):
            continue
        if at or module.kind != "Transformer":
            raise usage_error(
                f"{source.name} needs the module {module.kind:.80} (modules.json), which is not "
                "supported in a cross-encoder.",
                "Use one that is a sequence classifier, such as "
                "hf:cross-encoder/ms-marco-MiniLM-L6-v2.",
            )


def pair_activation(source: ModelSource) -> str | None:
    """Return the activation that a cross-encoder states, in any of the three places for it."""
    config = read_json(source, "config.json")
    with interpreting(source, "config.json"):
        stated = (
            read_json(source, MODEL_CONFIG).get("activation_fn")
            or (config.get("sentence_transformers") or {}).get("activation_fn")
            or config.get("sbert_ce_default_activation_function")
        )
    return str(stated) if stated else None


def activate(graph: Graph, values: str, activation: str) -> str:
    """Append the torch class ``activation``. Raises :class:`P2pfleetError` for an unknown one."""
    name = activation.rpartition(".")[2] if activation.startswith("torch.") else ""
    if name == "Identity":
        return values
    if name in _OPERATORS:
        return graph.add(_OPERATORS[name], values)
    if name == "SiLU":
        return graph.add("Mul", values, graph.add("Sigmoid", values))
    if name == "GELU":
        error = graph.add("Erf", graph.add("Mul", values, graph.constant(sqrt(0.5))))
        half = graph.add("Mul", values, graph.constant(0.5))
        return graph.add("Mul", half, graph.add("Add", error, graph.constant(1)))
    raise usage_error(
        f"{graph.name} needs the activation {activation!r:.120}, which is not supported.",
        f"Use a model with torch's Identity, {', '.join(_OPERATORS)}, SiLU or GELU.",
    )


def normalized(graph: Graph, vector: str) -> str:
    """Append the scaling of each row to unit length."""
    length = graph.along("ReduceL2", vector, 1, keepdims=1)
    return graph.add("Div", vector, graph.add("Add", length, graph.constant(1e-12)))


def append_modules(
    graph: Graph, source: ModelSource, modules: Sequence[Module], vector: str, width: int | None
) -> tuple[str, int | None]:
    """Apply ``modules``, which are among ``AFTER_POOLING``; return the vector and its width.

    Raises:
        P2pfleetError: A module lacks a file, or has a setting that is not supported.
    """
    for module in modules:
        name = module.file("config.json")
        if module.kind == "Dense":
            vector, width = _dense(graph, source, module, vector, width)
        elif module.kind == "Normalize":
            check_fields(source, name, read_json(source, name) if module.path else {}, _ROUTES)
            vector = normalized(graph, vector)
    return vector, width


def _dense(
    graph: Graph, source: ModelSource, module: Module, vector: str, width: int | None
) -> tuple[str, int]:
    name = module.file("config.json")
    for needed in (name, module.file(WEIGHTS)):
        if source.file(needed) is None:
            raise usage_error(
                f"{source.name} needs the module Dense (modules.json), but has no {needed}.",
                f"{ADVICE} Weights are read only from {WEIGHTS}, never from a pickle; "
                "sentence-transformers writes that file when it saves the model.",
            )
    config = read_json(source, name)
    used = ("in_features", "out_features", "bias", "activation_function", "use_residual")
    check_fields(source, name, config, {**dict.fromkeys(used), **_ROUTES})
    with interpreting(source, f"the folder {module.path}"):
        tensors = _tensors(source, module.file(WEIGHTS))
        shape = int(config["out_features"]), int(config["in_features"])
        if width not in (None, shape[1]):
            raise ValueError(f"in_features is {shape[1]}, but the vectors have {width} values")

        def product(key: str) -> str:
            if tensors[key].shape != shape:
                raise ValueError(f"{key} has the shape {tensors[key].shape}, not {shape}")
            return graph.add("MatMul", vector, graph.constant(tensors[key].T))

        result = product("linear.weight")
        if config.get("bias", True):
            bias = tensors["linear.bias"].reshape(shape[0])
            result = graph.add("Add", result, graph.constant(bias))
        result = activate(graph, result, config.get("activation_function", "torch.nn.Tanh"))
        if config.get("use_residual"):
            residual = vector if shape[0] == shape[1] else product("residual.weight")
            result = graph.add("Add", result, residual)
    return result, shape[0]


def _tensors(source: ModelSource, name: str) -> dict[str, Array]:
    """Read a safetensors file: the length of a JSON header, that header, and the values."""
    from onnx import TensorProto, helper

    types: dict[str, Any] = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}
    types["BF16"] = helper.tensor_dtype_to_np_dtype(TensorProto.BFLOAT16)
    path = source.file(name)
    assert path is not None
    try:
        data = path.read_bytes()
    except OSError as error:
        raise usage_error(f"{path} cannot be read: {error.strerror}.", ADVICE) from error
    start = 8 + int.from_bytes(data[:8], "little")
    found = {}
    for key, one in json.loads(data[8:start]).items():
        if key != "__metadata__":
            begin, end = one["data_offsets"]
            values = np.frombuffer(data[start + begin : start + end], types[one["dtype"]])
            found[key] = values.reshape(one["shape"]).astype(np.float32)
    return found
