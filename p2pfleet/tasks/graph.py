"""Add pre- and post-processing nodes to a published ONNX graph, in that graph's own opset."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import onnx
from google.protobuf.message import DecodeError
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.core.errors import usage_error
from p2pfleet.models.protobuf import BadMessage
from p2pfleet.models.skeleton import Buffers, Skeleton
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tasks.medium import PICTURES, SOUNDS, TEXTS, Medium

OLDEST_OPSET = 7
SCAN_OPSET = 9
_LOOKUPS = ("Gather", "GatherBlockQuantized", "EmbedLayerNormalization")
_PROBABILITIES = ("Softmax", "Sigmoid", "QLinearSoftmax", "QLinearSigmoid")
_KEEP_VALUES = (
    "Identity", "Cast", "CastLike", "Dropout", "Reshape", "Flatten", "Squeeze", "Unsqueeze",
    "Transpose", "Gather", "Slice", "Split", "Clip", "QuantizeLinear", "DequantizeLinear",
    "ReduceMean", "ReduceMax", "GlobalAveragePool", "GlobalMaxPool",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Value:
    """An input or output of a graph. ``shape`` is empty if the graph does not declare it."""

    name: str
    dtype: np.dtype[Any]
    shape: tuple[int | None, ...]

    def __str__(self) -> str:
        axes = ",".join("?" if axis is None else str(axis) for axis in self.shape)
        return f"{self.name!r} {self.dtype.name}[{axes}]"


class Values(tuple[Value, ...]):
    """The inputs or outputs of a graph. As text, they are the first few, for a message."""

    def __str__(self) -> str:
        return ", ".join(map(str, self[:4])) + (", ..." if len(self) > 4 else "")


class Graph:
    """A model that is being extended.

    Attributes:
        name: The model's name, for messages.
        inputs: The published model's inputs.
        outputs: The published model's outputs.
        batch: The batch size that the export fixed, if any.
        signature: The inputs of the extended model, set by ``finish``.
        prefix: Begins each added name. A graph that a task will extend again needs another one.
    """

    prefix = "p2pfleet/"

    def __init__(self, skeleton: Skeleton, name: str) -> None:
        export = "Export the model to ONNX again."
        self._skeleton = skeleton
        try:
            self._model = onnx.load_from_string(self._skeleton.data)
        except DecodeError as error:
            raise usage_error(f"{name} is not an ONNX model.", export) from error
        self._graph = self._model.graph
        self._added, self._published_tensors = 0, len(self._graph.initializer)
        self.name = name
        self._old_nodes = len(self._graph.node)
        self.inputs = _values(self._declared_inputs())
        self.outputs = _values(self._graph.output)
        if not self.inputs or not self.outputs:
            raise usage_error(f"{name} has no tensor inputs or no tensor outputs.", export)
        imports = self._model.opset_import
        self.opset = max((i.version for i in imports if i.domain in ("", "ai.onnx")), default=0)
        if self.opset < OLDEST_OPSET:
            raise usage_error(
                f"{name} uses opset {self.opset}; tasks need {OLDEST_OPSET} or later.", export
            )
        self.batch = next((one.shape[0] for one in self.inputs if one.shape and one.shape[0]), None)

    @property
    def most_rows(self) -> int | None:
        """The number of rows that one unit can hold at most; see ``finish``."""
        return self.batch if self.opset < SCAN_OPSET else None

    def medium(self) -> Medium:
        """Tell from the inputs what the model takes."""
        first, has_tokens = self.inputs[0], any("ids" in one.name for one in self.inputs)
        if first.dtype.kind == "f" and len(first.shape) in (1, 2, 3) and not has_tokens:
            return SOUNDS
        return PICTURES if len(first.shape) == 4 else TEXTS

    def output(self, *names: str) -> Value | None:
        """Return the first of the outputs ``names`` that exists."""
        return next((one for name in names for one in self.outputs if one.name == name), None)

    def weights(self) -> int:
        """Count the weights that are multiplied, which leaves out embedding tables."""
        nodes = self._graph.node
        tables = {name for node in nodes if node.op_type in _LOOKUPS for name in node.input}
        return sum(prod(one.dims) for one in self._graph.initializer if one.name not in tables)

    def is_probability(self, name: str) -> bool:
        """Whether ``name`` is a softmax or sigmoid, at most rearranged, selected or averaged."""
        nodes = {output: node for node in self._graph.node for output in node.output}
        waiting, seen = [name], set()
        while waiting:
            if (name := waiting.pop()) in seen:
                continue
            seen.add(name)
            if (node := nodes.get(name)) is None:
                return False
            if node.op_type in _KEEP_VALUES:
                waiting += node.input[:1]
            elif node.op_type in ("Concat", "Mean", "Max", "Min"):
                waiting += node.input
            elif node.op_type == "Exp":
                if getattr(nodes.get(node.input[0]), "op_type", "") != "LogSoftmax":
                    return False
            elif node.op_type not in _PROBABILITIES:
                return False
        return True

    def add(self, operator: str, *inputs: str, **attributes: Any) -> str:
        """Append a node and return the name of its output."""
        self._added += 1
        name = f"{self.prefix}{operator}{self._added}"
        self._graph.node.append(helper.make_node(operator, inputs, [name], name, **attributes))
        return name

    def constant(self, value: Any, dtype: type = np.float32) -> str:
        """Append a constant."""
        return self.add("Constant", value=numpy_helper.from_array(np.array(value, dtype)))

    def cast(self, name: str, dtype: Any = np.float32) -> str:
        """Append a conversion to ``dtype``."""
        return self.add("Cast", name, to=helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))

    def along(self, operator: str, name: str, axis: int, **attributes: Any) -> str:
        """Append Unsqueeze or a reduction, whose axes became an input in opset 13 or 18."""
        if self.opset >= (13 if operator in ("Unsqueeze", "ReduceSum") else 18):
            return self.add(operator, name, self.constant([axis], np.int64), **attributes)
        return self.add(operator, name, axes=[axis], **attributes)

    def feed(self, old: Value, new: Value, result: str) -> None:
        """Replace the input ``old`` by ``new``, from which the nodes added so far give ``result``.

        ``new.name`` must not occur in the published graph; see ``free``.
        """
        self._prepend({old.name: result})
        declared = next(one for one in self._graph.input if one.name == old.name)
        declared.CopyFrom(_declared(new))

    def replace_inputs(self, results: Mapping[str, str], name: str, width: int, like: str) -> None:
        """Replace inputs of the finished graph by ``name``: ``width`` bytes for each of ``like``.

        ``results`` has, for each old input, the node that was added since ``finish`` to compute it.
        """
        self._prepend(results)
        for one in list(self._graph.input):
            if one.name == like:
                # The names of its axes stay, since ONNX Runtime fuses operators by them.
                one.name = name
                one.type.tensor_type.elem_type = TensorProto.UINT8
                one.type.tensor_type.shape.dim.add(dim_value=width)
            elif one.name in results:
                self._graph.input.remove(one)
        self._sign()

    def _prepend(self, results: Mapping[str, str]) -> None:
        """Give each result the name of its old input, and move the new nodes to the front."""
        for name, result in results.items():
            self.add("Identity", result)
            self._graph.node[-1].output[0] = name
        nodes = list(self._graph.node)
        del self._graph.node[:]
        self._graph.node.extend(nodes[self._old_nodes :] + nodes[: self._old_nodes])

    def free(self, name: str) -> None:
        """Rename the published graph's tensor ``name``, if it has one, so that we can use it."""
        other = self.prefix + name
        for graph in _nested(self._graph):
            for one in (*graph.input, *graph.output, *graph.value_info, *graph.initializer):
                if one.name == name:
                    one.name = other
            for node in graph.node:
                for names in (node.input, node.output):
                    if name in names:
                        names[:] = [other if one == name else one for one in names]

    def finish(
        self,
        result: str,
        name: str,
        like: Value,
        width: int | None,
        regroup: Callable[[str], str] | None = None,
    ) -> None:
        """Make ``result``, of shape [rows, width], the only output, called ``name``.

        A graph with a fixed batch size is run in a loop, so that a unit can hold any multiple of
        that size. If the published output ``like`` is float16 the new one is too, because
        volunteers' results are compared with the tolerance of the output's type.

        If several rows of the model make one row of the output, ``regroup`` appends the nodes that
        combine them. It gets the ``result`` of the whole unit.
        """
        dtype = np.dtype(np.float16 if like.dtype == np.float16 else np.float32)
        result = self.cast(result, dtype)
        self.free(name)
        rows = self.batch
        if rows is not None and self.opset >= SCAN_OPSET:
            shape = rows, None if regroup else width
            result, rows = self._scan(Value(result, dtype, shape)), None
        if regroup is not None:
            result = self.cast(regroup(self.cast(result)), dtype)
        self._graph.node.append(helper.make_node("Identity", [result], [name]))
        del self._graph.output[:]
        self._graph.output.append(_declared(Value(name, dtype, (rows, width))))
        self._old_nodes = len(self._graph.node)
        self._sign()

    def redirect(self, result: str, name: str, width: int) -> None:
        """Make ``result`` the only output of a finished graph instead, in float32."""
        self.free(name)
        self._graph.node.append(helper.make_node("Identity", [result], [name]))
        shape = self.most_rows, width
        self._graph.output[0].CopyFrom(_declared(Value(name, np.dtype(np.float32), shape)))

    def keep(self) -> None:
        """Leave the published outputs as they are, instead of calling ``finish``."""
        self._sign()

    def add_input(self, value: Value) -> None:
        """Declare an input of the finished graph that all rows of a unit share."""
        self._graph.input.append(_declared(value))
        self._sign()

    def _sign(self) -> None:
        inputs = _values(self._declared_inputs())
        specs = tuple(TensorSpec(one.name, one.dtype.name, one.shape) for one in inputs)
        self.signature = ModelSignature(specs, ())

    def release(self) -> bytes:
        """Return the edited skeleton, and free the graph."""
        data: bytes = self._model.SerializeToString(deterministic=True)
        del self._model, self._graph
        return data

    def with_tensors(self, edited: bytes) -> Buffers:
        """Return the ONNX file of what :meth:`release` has returned."""
        try:
            return self._skeleton.fill(edited, self._published_tensors)
        except BadMessage as error:
            raise usage_error(
                f"{self.name} cannot be used: {error}.", "Use a smaller graph."
            ) from error
        finally:
            del self._skeleton

    def _declared_inputs(self) -> list[Any]:
        constants = {tensor.name for tensor in self._graph.initializer}
        return [one for one in self._graph.input if one.name not in constants]

    def _scan(self, result: Value) -> str:
        """Move the graph's nodes into a Scan over batches. The weights stay in the outer graph."""
        graph = self._graph
        declared = self._declared_inputs()
        inputs = _values(declared)
        body = helper.make_graph(graph.node, "batch", declared, [_declared(result)])
        inner = {one.name: f"{self.prefix}batch/{one.name}" for one in inputs}
        for one in body.input:
            one.name = inner[one.name]
        for nested in _nested(body):
            for node in nested.node:
                node.input[:] = [inner.get(name, name) for name in node.input]
        del graph.node[:], graph.value_info[:]
        batches = []
        for value, one in zip(inputs, declared, strict=True):
            one.CopyFrom(_declared(Value(value.name, value.dtype, (None, *value.shape[1:]))))
            # In a Reshape, 0 keeps the length of that axis.
            shape = self.constant([-1, self.batch, *[0] * len(value.shape[1:])], np.int64)
            batches.append(self.add("Reshape", self.along("Unsqueeze", value.name, 0), shape))
        stacked = self.add("Scan", *batches, body=body, num_scan_inputs=len(batches))
        return self.add("Flatten", stacked, axis=2)


def _nested(graph: Any) -> Iterator[Any]:
    yield graph
    for node in graph.node:
        for attribute in node.attribute:
            if attribute.HasField("g"):
                yield from _nested(attribute.g)


def _values(declared: Sequence[Any]) -> Values:
    return Values(
        Value(
            one.name,
            np.dtype(helper.tensor_dtype_to_np_dtype(tensor.elem_type)),
            tuple(axis.dim_value if axis.dim_value > 0 else None for axis in tensor.shape.dim),
        )
        for one in declared
        if TensorProto.FLOAT <= (tensor := one.type.tensor_type).elem_type <= TensorProto.BFLOAT16
    )


def _declared(value: Value) -> Any:
    kind = helper.np_dtype_to_tensor_dtype(value.dtype)
    return helper.make_tensor_value_info(value.name, kind, value.shape)
