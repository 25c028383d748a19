"""Convert torch modules to ONNX and compare the outputs with torch's."""

from __future__ import annotations

import inspect
import io
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

import numpy as np
import onnx
import torch
from google.protobuf.message import Message

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.export.checking import admitted, apart, first_line, run
from p2pfleet.models.local_model import LocalModel
from p2pfleet.tables.inputs import Array

OPSET = 20


def model_of(module: Any, example: Any) -> bytes:
    """See ``p2pfleet.export.torch``."""
    kind = kind_of(module)
    given = tensors(example)
    with _evaluating(module):
        names, _ = _outputs(module, given, kind)
        inputs = input_names(module, len(given), kind)
        if clash := set(inputs) & set(names):
            raise usage_error(
                f"{clash.pop()!r} is both an input and an output of {kind}.",
                "Rename one of them.",
            )
        data = onnx_of(module, given, batched(given), inputs, names, kind)
        model = admitted(data, kind)
        for batch in random_batches(given, is_free(model, inputs[0])):
            found = run(model, dict(zip(inputs, map(numpy_of, batch), strict=True)), kind)
            _, wanted = _outputs(module, batch, kind)
            for name, answer in zip(names, wanted, strict=True):
                if answer.shape != found[name].shape or apart(answer, found[name]).any():
                    raise P2pfleetError(
                        f"onnxruntime and torch disagree on the output {name!r} of {kind}.",
                        "An operator is exported incorrectly or is sensitive to rounding. Export "
                        "smaller parts to find it.",
                    )
    return data


# ---- what training steps need as well ------------------------------------------------------------


def kind_of(module: Any) -> str:
    """The name of its class. Raises :class:`P2pfleetError` if it is no module, or not here."""
    kind = type(module).__name__
    if not isinstance(module, torch.nn.Module):
        raise usage_error(f"{kind} is not a torch.nn.Module.", "Pass the module itself.")
    for value in (*module.parameters(), *module.buffers()):
        if value.device.type != "cpu":
            raise usage_error(
                f"{kind} is on the device {value.device}.", "Call module.cpu() first."
            )
    return kind


def tensors(example: Any) -> tuple[Any, ...]:
    """What a module is called with: one tensor or array, or several."""
    several = example if isinstance(example, tuple | list) else (example,)
    try:
        found = tuple(torch.as_tensor(one).detach().cpu() for one in several)
    except (TypeError, ValueError, RuntimeError) as error:
        raise usage_error(
            f"the example contains a value that is not a tensor: {first_line(error)}.",
            "Pass the module's arguments as a tensor or a tuple of tensors.",
        ) from None
    if not found or not all(one.numel() for one in found):
        raise usage_error("the example is empty.", "Pass a few rows of the module's input.")
    return found


def input_names(module: Any, count: int, kind: str) -> list[str]:
    """How ``forward`` calls its first ``count`` arguments."""
    names = [
        name
        for name, parameter in inspect.signature(module.forward).parameters.items()
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    if len(names) < count:
        raise usage_error(
            f"forward of {kind} takes {len(names)} named arguments, and the example has {count}.",
            "Pass one tensor per argument, and use named arguments instead of *args.",
        )
    return names[:count]


def onnx_of(
    module: Any,
    given: Sequence[Any],
    free: Sequence[bool],
    inputs: list[str],
    outputs: list[str],
    kind: str,
) -> bytes:
    """The ONNX file that torch makes of ``module``. The first axis of those inputs that are
    ``free`` takes any size, if the module allows it."""
    try:
        with silence():
            program = torch.onnx.export(
                module,
                tuple(given),
                input_names=inputs,
                output_names=outputs,
                dynamic_shapes=tuple({0: torch.export.Dim.AUTO} if one else None for one in free),
                opset_version=OPSET,
                dynamo=True,
                verbose=False,
            )
            model = program.model_proto
    except Exception as error:  # torch has many classes for it
        raise P2pfleetError(
            f"torch cannot export {kind}: {first_line(_cause(error))}.",
            "Export a simpler part of the model, or rewrite the unsupported part.",
        ) from None
    _forget(model)
    data: bytes = model.SerializeToString()
    return data


def batched(given: Sequence[Any]) -> list[bool]:
    """Which of the tensors have a row for each row of the first one, and more than one."""
    rows = given[0].shape[0] if given[0].dim() else 0
    return [rows > 1 and one.dim() > 0 and one.shape[0] == rows for one in given]


def is_free(model: LocalModel, name: str) -> bool:
    """Whether the input ``name`` takes any number of rows."""
    (shape,) = (spec.shape for spec in model.signature.inputs if spec.name == name)
    return bool(shape) and shape[0] is None


def random_batches(given: Sequence[Any], free: bool) -> Iterator[tuple[Any, ...]]:
    """Two batches like the example: floating numbers between its smallest and its largest (or
    normal ones, if it is constant), others drawn from its own. If the first axis is ``free`` the
    second batch has a row more."""
    random = torch.Generator().manual_seed(0)
    for more in (0, 1 if free else 0):
        yield tuple(
            _like(one, more if row else 0, random)
            for one, row in zip(given, batched(given), strict=True)
        )


@contextmanager
def silence() -> Iterator[None]:
    """Without what the exporter reports of itself; what went wrong it raises as well."""
    handlers = logging.getLogger("torch").handlers
    others = [logging.getLogger(name) for name in ("onnx_ir", "onnxscript")]
    levels = [log.level for log in others]
    for handler in handlers:
        handler.addFilter(_nothing)
    for log in others:
        log.setLevel(logging.ERROR)
    nowhere = io.StringIO()
    try:
        with warnings.catch_warnings(), redirect_stdout(nowhere), redirect_stderr(nowhere):
            warnings.simplefilter("ignore")
            yield
    finally:
        for handler in handlers:
            handler.removeFilter(_nothing)
        for log, level in zip(others, levels, strict=True):
            log.setLevel(level)


def numpy_of(tensor: Any) -> Array:
    """The same as an array of its own."""
    return np.array(tensor.detach().cpu().numpy())


# ---- inside --------------------------------------------------------------------------------------


def _like(one: Any, more: int, random: Any) -> Any:
    shape = (one.shape[0] + more, *one.shape[1:]) if more else tuple(one.shape)
    if not one.is_floating_point():
        values = one.flatten()
        return values[torch.randint(len(values), shape, generator=random)]
    low, high = one.min(), one.max()
    if low == high:
        return torch.randn(shape, generator=random, dtype=one.dtype)
    return low + (high - low) * torch.rand(shape, generator=random, dtype=one.dtype)


def _outputs(module: Any, batch: Sequence[Any], kind: str) -> tuple[list[str], list[Array]]:
    """Names and values of what the module returns."""
    try:
        with torch.no_grad():
            answer = module(*batch)
    except Exception as error:  # the module's own
        raise usage_error(
            f"{kind} cannot be called with the example: {first_line(error)}.",
            "Pass the module's arguments as a tensor or a tuple of tensors.",
        ) from None
    if isinstance(answer, Mapping):
        named = dict(answer)
    elif isinstance(answer, tuple | list):
        named = {f"output_{number}": value for number, value in enumerate(answer)}
    else:
        named = {"output": answer}
    if not named or not all(isinstance(value, torch.Tensor) for value in named.values()):
        raise usage_error(
            f"{kind} returns values that are not tensors.",
            "Wrap it in a module that returns a tensor, a tuple or a dictionary of them.",
        )
    return [str(name) for name in named], [numpy_of(value) for value in named.values()]


@contextmanager
def _evaluating(module: Any) -> Iterator[None]:
    """Every part of the module in evaluation mode, and afterwards as it was."""
    before = [(part, part.training) for part in module.modules()]
    module.eval()
    try:
        yield
    finally:
        for part, training in before:
            part.training = training


def _forget(message: Any) -> None:
    """Take out notes: the exporter writes the paths and lines of one's source into every node, and
    strangers will read the model."""
    for note in ("doc_string", "metadata_props"):
        if note in message.DESCRIPTOR.fields_by_name:
            message.ClearField(note)
    if isinstance(message, onnx.TensorProto):
        return  # the rest of it is numbers, possibly a gigabyte of them
    for _, value in message.ListFields():
        if isinstance(value, Message):
            _forget(value)
        elif isinstance(value, Sequence) and value and isinstance(value[0], Message):
            for part in value:
                _forget(part)


def _nothing(_record: logging.LogRecord) -> bool:
    return False


def _cause(error: BaseException) -> BaseException:
    """What the exporter's last error came of; it says more than that."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error
