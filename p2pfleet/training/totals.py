"""Give each unit the totals of its whole round, such as the number of labels that count.

Units are averaged by their rows. That is wrong for a loss that divides by anything else, since
(a + b) / (m + n) is no fixed mean of a / m and b / n. So the publisher computes such values from
the round's data, and a unit uses its share of them in place of its own. The mean over the units is
then the loss of the whole round, even if it has several denominators or a unit's own is zero.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import starmap
from typing import NamedTuple

import msgspec
import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.models import editor
from p2pfleet.models.editor import GraphEditor
from p2pfleet.models.protobuf import Document, Field, text
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.inside.onnx_writer import Node, graph_field, initializer, node_field
from p2pfleet.tables.inputs import Array

KEY = "p2pfleet.totals"
_VALUE = 2  # of a metadata entry
_EXPORT_AGAIN = "Export the train step again."


class Total(NamedTuple):
    """A value of a train step's graph that depends on all rows, but not on the parameters."""

    name: str
    power: int  # with k times the rows, the value is k ** power times as large
    divides: bool  # it is used only as a divisor


def with_totals(model: bytes, totals: Sequence[Total]) -> bytes:
    """Return ``model`` with the metadata entry that names its totals, if it has any."""
    return model + editor.metadata(KEY, msgspec.json.encode(totals).decode()) if totals else model


def split_totals(model: bytes) -> tuple[bytes, tuple[Total, ...]]:
    """Undo :func:`with_totals`. Raises :class:`P2pfleetError` if the entry is malformed."""
    entries = Document(model).root().each(editor.MODEL_METADATA)
    entry = next((one for one in entries if one.contains(text(editor.NAME, KEY))), None)
    if entry is None:
        return model, ()
    value = b"".join(model[one.start : one.stop] for one in entry.each(_VALUE))
    try:
        totals = msgspec.json.decode(value, type=tuple[Total, ...])
    except msgspec.DecodeError as error:
        raise usage_error(f"the entry {KEY} is malformed: {error}.", _EXPORT_AGAIN) from None
    return model[: entry.head] + model[entry.stop :], totals


class Statistics:
    """The part of an admitted model that computes the values ``names``, at its ``producers``."""

    def __init__(self, model: bytes, names: Collection[str]) -> None:
        from p2pfleet.models.local_model import LocalModel  # imports onnxruntime

        graph = GraphEditor(model)
        declared = {one.text(editor.NAME): one for one in graph.each(editor.GRAPH_VALUE_INFO)}
        nodes = graph.nodes()
        heads = {node.outputs[0]: node.field.head for node in nodes if len(node.outputs) == 1}
        if missing := sorted(set(names) - (heads.keys() & declared)):
            raise usage_error(f"{KEY} names {missing[0]!r}: there is no such value.", _EXPORT_AGAIN)
        self.producers = {heads[name] for name in names}
        needed, kept = set(names), list[Field]()
        for node in reversed(nodes):
            if needed.intersection(node.outputs):
                needed.update(node.inputs)
                kept.insert(0, node.field)
        kept += (one for name, one in graph.initializers.items() if name in needed)
        kept += (one for one in graph.each(editor.GRAPH_INPUT) if one.text(editor.NAME) in needed)
        outputs = (model[declared[name].start : declared[name].stop] for name in names)
        part = b"".join(one.whole() for one in kept)
        part += b"".join(text(editor.GRAPH_OUTPUT, one) for one in outputs)
        rest = (one.whole() for one in graph.model.fields() if one.number != editor.MODEL_GRAPH)
        self._model = LocalModel(b"".join((*rest, graph_field(part))))

    def of(
        self, parameters: Mapping[str, Array], units: Sequence[Mapping[str, Array]]
    ) -> dict[str, Array]:
        """Compute the values for the rows of all ``units``. Raises :class:`P2pfleetError`."""
        names = [spec.name for spec in self._model.signature.inputs]
        arrays = {name: parameters[name] for name in parameters.keys() & names}
        for name in set(names) - parameters.keys():
            arrays[name] = np.concatenate([unit[name] for unit in units])
        try:
            return self._model.run(arrays)
        except ExecutionFault as fault:
            raise usage_error(
                f"the loss cannot be computed on these data: {fault.reason}",
                "Check that each label is one of the model's classes, or is ignored.",
            ) from fault


def shares(totals: Sequence[Total], values: Mapping[str, Array], data: str, rows: int) -> bytes:
    """Return graph fields that scale the ``values`` for ``rows`` rows to the input ``data``."""
    first, shape, count = (f"{KEY}/{part}" for part in ("first", "shape", "count"))
    constants: dict[str, Array] = {first: np.array(0, np.int64)}
    nodes = [Node("Shape", (data,), (shape,), {}), Node("Gather", (shape, first), (count,), {})]
    for name, power, divides in totals:
        value = values[name]
        # Where torch's loss is 0 / 0 because no label counts, its gradient is zero.
        if divides:
            value = np.where(value == 0, np.inf, value)
        elif power < 0:
            value = np.where(np.isinf(value), 0, value)
        if not power:
            constants[name] = value
            continue
        own, scale, exponent, factor = (f"{KEY}/{name}/{part}" for part in range(4))
        constants[scale] = np.asarray(value / float(rows) ** power, value.dtype)
        constants[exponent] = np.array(power, value.dtype)
        nodes += (
            Node("CastLike", (count, scale), (own,), {}),
            Node("Pow", (own, exponent), (factor,), {}),
            Node("Mul", (scale, factor), (name,), {}),
        )
    return b"".join((*map(node_field, nodes), *starmap(initializer, constants.items())))
