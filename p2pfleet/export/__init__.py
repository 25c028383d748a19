"""Export PyTorch and scikit-learn models to ONNX for volunteers.

    model = export.sklearn(estimator)                      # or export.torch(module, example)
    with Client.local(4) as client:
        answer = client.submit(model, X=rows).result()["predict"]

Each exported model is run locally with a volunteer's rules and options, and its outputs are
compared with the framework's. The frameworks are imported on first use.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.extras import need
from p2pfleet.tables.inputs import Array

__all__ = ["TrainStep", "sklearn", "torch", "train_step"]


@dataclass(frozen=True)
class TrainStep:
    """The result of :func:`train_step`.

    Attributes:
        model: An ONNX model that takes the parameters by name and a batch, and returns ``loss``
            (a float32 scalar) and ``grad.P`` for each parameter ``P``.
        parameters: The initial float32 parameters by name.
    """

    model: bytes
    parameters: dict[str, Array]


def sklearn(estimator: Any, example: Any = None) -> bytes:
    """Export a fitted scikit-learn estimator or pipeline, in single precision.

    Warns if up to 1 % of the test rows differ because they lie close to a decision threshold.

    Args:
        estimator: The fitted estimator. Class labels must be numbers.
        example: Typical rows, ``[rows, features]``, to test with; ``None`` uses random numbers.

    Returns:
        An ONNX model with the float32 input ``X``, ``[rows, features]``. Its outputs are named
        after the methods that they reproduce (``predict``, ``predict_proba``, ``transform``, ...).

    Raises:
        P2pfleetError: A package is missing, the export fails, or its outputs differ.
    """
    need("sklearn")
    from p2pfleet.export.from_sklearn import model_of

    return model_of(estimator, example)


def torch(module: Any, example: Any) -> bytes:
    """Export a ``torch.nn.Module`` in evaluation mode, and test it on two random batches.

    Args:
        module: The module, on the CPU.
        example: Its arguments: a tensor or array, or a tuple of them. With two or more rows, the
            model accepts any batch size if the module does.

    Returns:
        An ONNX model whose inputs are named after the arguments of ``forward``. Its outputs are
        ``output``, or ``output_0``, ``output_1``, ..., or the keys of a returned dictionary.

    Raises:
        P2pfleetError: A package is missing, the export fails, or its outputs differ.
    """
    need("torch")
    from p2pfleet.export.from_torch import model_of

    return model_of(module, example)


def train_step(module: Any, loss: Callable[[Any, Any], Any] | None, example: Any) -> TrainStep:
    """Export the loss and gradients of a ``torch.nn.Module``, for :meth:`Client.fit`.

    They are compared with torch's on two random batches, because torch's exporter silently gets
    some derivatives wrong. So is a round of ``fit`` with units of unequal size.

    Args:
        module: The module, in its current mode. Call ``module.eval()`` first if it uses dropout or
            batch normalisation. Parameters with ``requires_grad=False`` stay fixed.
        loss: ``loss(module(inputs), target)`` must be a mean or a sum over the rows, or add up
            several. It may have class weights and ignored labels. ``None`` takes the module's own
            loss, as in transformers: ``module(inputs, labels=target).loss``.
        example: A batch ``(inputs, target)``. The inputs are a tensor, a tuple of them, or a
            dictionary of keyword arguments. With two or more rows, any batch size is accepted.

    Returns:
        The train step. Its data inputs are the arguments of ``forward``, and ``target``.

    Raises:
        P2pfleetError: A package is missing, the step is random or changes buffers, the export
            fails, its gradients differ, or the loss cannot be split over rows.
    """
    need("torch")
    try:
        from p2pfleet.export.training import step_of
    except ImportError as error:  # it uses private modules of torch
        message = f"this version of torch cannot export a training step: {error}."
        raise P2pfleetError(message, "Install torch 2.16.") from None

    return TrainStep(*step_of(module, loss, example))
