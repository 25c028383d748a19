"""Build the model that volunteers run in one round.

The current parameters are embedded as constants, so each volunteer downloads them once per round
instead of once per unit, and can pass them on to other volunteers. A trailer names the frozen
weights, which are the same bytes in every round (``protocol/weights.md``).
"""

import hashlib
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.core.wire.weights_range import MIN_WEIGHTS_BYTES, trailer
from p2pfleet.models import editor
from p2pfleet.models.protobuf import Document, Field
from p2pfleet.ports.sandbox import ExecutionFault, TensorSpec
from p2pfleet.sandbox.inside.onnx_writer import graph_field, initializer
from p2pfleet.tables.inputs import Array, describe
from p2pfleet.training.totals import Statistics, shares, split_totals

LOSS, GRADIENT = "loss", "grad."
_NAME_FIELDS = {editor.GRAPH_INPUT: editor.NAME, editor.GRAPH_INITIALIZER: editor.TENSOR_NAME}


class Step:
    """A validated train step.

    Args:
        model: An ONNX model that takes parameters and a batch (rows along axis 0), and returns
            ``loss`` (float32, the batch mean) and ``grad.P`` in the shape of each parameter ``P``.
            For any other loss, ``export.train_step`` adds the metadata entry ``p2pfleet.totals``.
        parameters: The initial float32 parameters by name.

    Attributes:
        data: Specifications of the inputs that are not parameters.

    Raises:
        P2pfleetError: The model or the parameters do not meet these requirements.
    """

    def __init__(self, model: bytes, parameters: Mapping[str, Array]) -> None:
        from p2pfleet.models.local_model import LocalModel  # imports onnxruntime

        try:
            signature = LocalModel(model).signature
        except ExecutionFault as fault:
            raise usage_error(
                f"the train step cannot be used as a model: {fault.reason}",
                "Volunteers would refuse it as well; protocol/volunteers.md has the rules.",
            ) from fault
        inputs = {spec.name: spec for spec in signature.inputs}
        outputs = {spec.name: spec for spec in signature.outputs}
        learned = [name.removeprefix(GRADIENT) for name in outputs if name.startswith(GRADIENT)]
        _check_outputs(inputs, outputs, learned)
        _check_parameters(inputs, learned, parameters)
        self.model = model
        self.parameters = {name: np.array(parameters[name], order="C") for name in learned}
        self.data = tuple(spec for spec in signature.inputs if spec.name not in learned)
        if not self.data:
            raise usage_error(
                "the train step takes no data.", "Add an input that is not a parameter."
            )
        model, self._totals = split_totals(model)
        names = [total.name for total in self._totals]
        self._statistics = Statistics(model, names) if names else None
        self._before, fields, self._after = _without(model, frozenset(learned))
        self._graph = [one for one in fields if one.number != editor.GRAPH_INITIALIZER]
        frozen = (one.whole() for one in fields if one.number == editor.GRAPH_INITIALIZER)
        self._frozen = b"".join(frozen)
        self._frozen_hash = hashlib.sha256(self._frozen).digest()

    def holding(
        self, parameters: Mapping[str, Array], units: Sequence[Mapping[str, Array]] = ()
    ) -> bytes:
        """Return the ONNX model with ``parameters`` embedded, so that it takes only data.

        The mean of its outputs for a round's ``units``, weighted by their rows, is the step's
        output for all those rows. Raises :class:`P2pfleetError` if they do not fit the step.
        """
        totals, graph, frozen = b"", self._graph, self._frozen
        if self._statistics is not None and units:
            data, values = self.data[0].name, self._statistics.of(parameters, units)
            totals = shares(self._totals, values, data, sum(len(unit[data]) for unit in units))
            graph = [one for one in graph if one.head not in self._statistics.producers]
        constants = [initializer(name, parameters[name]) for name in self.parameters]
        fields = (totals, b"".join(one.whole() for one in graph), *constants, frozen)
        model = self._before + graph_field(b"".join(fields))
        if len(frozen) < MIN_WEIGHTS_BYTES:
            return model + self._after
        named = trailer(self._frozen_hash, len(model) - len(frozen), len(frozen))
        return model + (self._after + named)


def _check_outputs(
    inputs: Mapping[str, TensorSpec], outputs: Mapping[str, TensorSpec], learned: list[str]
) -> None:
    loss = outputs.get(LOSS)
    if loss is None or loss.dtype != "float32" or loss.shape:
        found = "it is missing" if loss is None else f"it is {describe(loss.dtype, loss.shape)}"
        raise usage_error(
            f"the train step must output {LOSS!r} as a float32 scalar: {found}.",
            "Export the mean loss over the batch under that name.",
        )
    if not learned:
        raise usage_error(
            "the train step outputs no gradient, so there is nothing to learn.",
            f"Name the gradient of each parameter P '{GRADIENT}P'.",
        )
    for name in learned:
        if name not in inputs:
            raise usage_error(
                f"the train step outputs {GRADIENT}{name}, but has no input {name!r}.",
                "Make the parameter an input of the model.",
            )


def _check_parameters(
    inputs: Mapping[str, TensorSpec], learned: list[str], parameters: Mapping[str, Array]
) -> None:
    if set(parameters) != set(learned):
        wrong = min(set(parameters) ^ set(learned))
        fault = "is missing" if wrong in learned else "does not belong to the train step"
        raise usage_error(
            f"the parameter {wrong!r} {fault}.",
            "Pass an array for each of "
            f"{', '.join(map(repr, learned[:8]))}{', ...' if len(learned) > 8 else ''}.",
        )
    for name in learned:
        array, spec = parameters[name], inputs[name]
        if not isinstance(array, np.ndarray):
            raise usage_error(
                f"the parameter {name!r} is a {type(array).__name__}.", "Pass a numpy array."
            )
        fits = len(spec.shape) == array.ndim and all(
            want in (None, have) for want, have in zip(spec.shape, array.shape, strict=True)
        )
        if array.dtype != np.float32 or spec.dtype != "float32" or not fits:
            raise usage_error(
                f"the parameter {name!r} is {describe(array.dtype.name, array.shape)}, but the "
                f"train step needs {describe(spec.dtype, spec.shape)}.",
                "Parameters are float32 arrays of the model's shapes.",
            )
        if not np.isfinite(array).all():
            raise usage_error(
                f"the parameter {name!r} has NaNs or infinities.", "Use finite values."
            )


def _without(model: bytes, names: frozenset[str]) -> tuple[bytes, list[Field], bytes]:
    """What stands before the graph of an admitted model, the graph without its inputs (and their
    default values) of these names, and what follows."""
    graph = next(Document(model).root().each(editor.MODEL_GRAPH))

    def is_kept(field: Field) -> bool:
        number = _NAME_FIELDS.get(field.number)
        name = next(field.each(number), None) if number else None
        return name is None or model[name.start : name.stop].decode() not in names

    return model[: graph.head], list(filter(is_kept, graph.fields())), model[graph.stop :]
