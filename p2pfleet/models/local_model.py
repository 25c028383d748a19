"""Load and run a model in this process under the volunteers' admission rules.

There is no sandbox: use it only for models that the user made or trusts.
"""

from collections.abc import Mapping

from p2pfleet.core.model.job import MAX_BLOB_BYTES
from p2pfleet.models.as_written import as_written
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, TensorSpec
from p2pfleet.sandbox.inside.model import Model
from p2pfleet.sandbox.inside.units import ModelError, Spec
from p2pfleet.tables.inputs import Array, arrays_from_bundle, bundle_from_arrays


class LocalModel:
    """The loaded ONNX model ``data``. ``signature`` describes its inputs and outputs.

    Raises :class:`ExecutionFault` if volunteers would refuse it, with the rule that it breaks.
    ``full_optimization`` must match the job whose results are compared with this model's.
    ``weights`` are its separate weights, if it has any.
    """

    def __init__(
        self, data: bytes, *, full_optimization: bool = False, weights: bytes = b""
    ) -> None:
        data, view = as_written(data), memoryview(weights) if weights else None
        try:
            self._model = Model(lambda: data, full_optimization=full_optimization, weights=view)
        except ModelError as fault:
            raise ExecutionFault(fault.kind, fault.reason) from None
        self.signature = ModelSignature(
            _specs(self._model.inputs), _specs(self._model.outputs), self._model.needs
        )

    def run(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return a unit's outputs by name, bit-identical to a volunteer's on this processor.

        Raises :class:`P2pfleetError` for inputs that do not fit, :class:`ExecutionFault` for those
        on which the model fails.
        """
        bundle = bundle_from_arrays(arrays, self.signature)
        try:
            result = self._model.run(memoryview(bundle), MAX_BLOB_BYTES)
        except ModelError as fault:
            raise ExecutionFault(fault.kind, fault.reason) from None
        outputs = bytearray(result.size)
        result.write(memoryview(outputs))
        return arrays_from_bundle(bytes(outputs), result.size)


def _specs(specs: tuple[Spec, ...]) -> tuple[TensorSpec, ...]:
    return tuple(TensorSpec(one.name, one.dtype, tuple(one.shape)) for one in specs)
