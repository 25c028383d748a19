"""Export a training step as one ONNX model: parameters and batch in, loss and gradients out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import onnx
import torch
from onnx import numpy_helper
from torch.func import functional_call
from torch.fx.experimental import _config
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.export.checking import admitted, apart, first_line, run
from p2pfleet.export.derivatives import decompositions
from p2pfleet.export.from_torch import (
    batched,
    input_names,
    is_free,
    kind_of,
    numpy_of,
    onnx_of,
    random_batches,
    silence,
    tensors,
)
from p2pfleet.tables.inputs import Array

TARGET = "target"
LOSS = "loss"
GRADIENT = "grad."

OF_ITS_OWN = 1e-3
OF_THE_LARGEST = 1e-6
"""How far a parameter's gradient may lie from torch's, in parts of its largest element and of the
largest of all: some gradients are zero but for rounding."""


class TrainingModule(NamedTuple):
    """A module and its loss, as a function of everything that they depend on."""

    module: Any
    loss: Callable[[Any, Any], Any]
    learned: tuple[str, ...]
    fixed: tuple[str, ...]

    def __call__(self, *values: Any) -> tuple[Any, ...]:
        """The loss and its gradients; ``values`` are what is learned, what is fixed, the inputs of
        the module, and the target."""
        known = dict(zip(self.learned + self.fixed, values, strict=False))
        *inputs, target = values[len(known) :]
        learned = [known[name].detach().requires_grad_() for name in self.learned]
        known.update(zip(self.learned, learned, strict=True))
        # Other kinds of attention have no derivative that could be taken apart.
        with torch.enable_grad(), sdpa_kernel(SDPBackend.MATH):
            loss = self.loss(functional_call(self.module, known, tuple(inputs)), target)
            loss = loss.reshape(())
            gradients = torch.autograd.grad(
                loss, learned, allow_unused=True, materialize_grads=True
            )
        return loss.detach(), *gradients


def step_of(
    module: Any, loss: Callable[[Any, Any], Any], example: Any
) -> tuple[bytes, dict[str, Array]]:
    """See ``p2pfleet.export.train_step``; the model, and the parameters by name."""
    kind = kind_of(module)
    if not isinstance(example, tuple | list) or len(example) != 2:
        raise usage_error(
            "the example of a training step must be a pair of inputs and target.",
            "Pass (inputs, target); inputs may be a tuple of tensors.",
        )
    batch = (*tensors(example[0]), *tensors(example[1]))
    inputs = [*input_names(module, len(batch) - 1, kind), TARGET]
    learned, fixed = _state(module, inputs, kind)
    step = TrainingModule(module, loss, tuple(learned), tuple(fixed))
    state = (*learned.values(), *fixed.values())
    _check(step, state, batch, kind)

    outputs = [LOSS, *(GRADIENT + name for name in learned)]
    graph = _traced(step, (*state, *batch), kind)
    free = (*(False for _ in state), *batched(batch))
    names = [*learned, *fixed, *inputs]
    written = onnx_of(graph, (*state, *batch), free, names, outputs, kind)
    data = _with_constants(written, fixed)

    model = admitted(data, kind)
    parameters = {name: numpy_of(value) for name, value in learned.items()}
    any_size = is_free(model, inputs[0])
    for random in random_batches(batch, any_size):
        arrays = dict(zip(inputs, map(numpy_of, random), strict=True))
        found = run(model, {**parameters, **arrays}, kind)
        wanted = dict(zip(outputs, map(numpy_of, step(*state, *random)), strict=True))
        _compare(wanted, found, kind)
    if any_size:
        _check_mean(step, state, batch)
    return data, parameters


def _state(module: Any, inputs: Sequence[str], kind: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Copies of what is learned, and of what stays as it is: frozen parameters and buffers."""
    learned: dict[str, Any] = {}
    fixed: dict[str, Any] = {}
    for name, value in module.named_parameters():
        (learned if value.requires_grad else fixed)[name] = value.detach().cpu().clone()
    fixed.update({name: value.detach().cpu().clone() for name, value in module.named_buffers()})
    if not learned:
        raise usage_error(
            f"{kind} has no trainable parameters.", "Set requires_grad on at least one."
        )
    for name, value in learned.items():
        if value.dtype != torch.float32:
            raise usage_error(
                f"the parameter {name!r} is {value.dtype}; training runs in single precision.",
                "Call module.float() first.",
            )
    if clash := sorted({*learned, *fixed} & set(inputs)):
        raise usage_error(
            f"{clash[0]!r} is both a parameter of {kind} and an input of the step.",
            "Rename the argument of forward, or wrap the module in another.",
        )
    return learned, fixed


def _check(step: TrainingModule, state: Sequence[Any], batch: Sequence[Any], kind: str) -> None:
    """That torch itself can take the step, and takes it the same way every time."""
    copies = [value.clone() for value in state]
    try:
        first = step(*copies, *batch)
        changed = not all(torch.equal(one, two) for one, two in zip(copies, state, strict=True))
        second = step(*copies, *batch)
    except Exception as error:  # the module's own
        raise usage_error(
            f"torch cannot run a training step of {kind}: {first_line(error)}.",
            "loss(module(inputs), target) must be a differentiable scalar.",
        ) from None
    if first[0].dtype != torch.float32:
        raise usage_error(f"the loss is {first[0].dtype}.", "Make it a float32.")
    if changed:
        raise usage_error(
            f"{kind} changes its buffers during training, as batch normalisation does; volunteers "
            "do not return buffers.",
            "Call module.eval() first to freeze the buffers and train the rest.",
        )
    if any(
        apart(numpy_of(one), numpy_of(two)).any() for one, two in zip(first, second, strict=True)
    ):
        raise usage_error(
            f"the step of {kind} is not deterministic (as with dropout), so volunteers could not "
            "agree.",
            "Call module.eval() first, or remove the random operations.",
        )


def _traced(step: TrainingModule, values: Sequence[Any], kind: str) -> Any:
    """The step as a graph of plain operators, derivatives included."""
    try:
        # Else a batch of eight is taken to be what a layer with eight features is.
        with silence(), _config.patch(use_duck_shape=False):
            trace = make_fx(
                step,
                decomposition_table=decompositions(),
                tracing_mode="symbolic",
                _allow_non_fake_inputs=True,  # a loss may have weights of its own
            )
            return trace(*values)
    except Exception as error:  # torch has many classes for it
        raise P2pfleetError(
            f"torch cannot trace a training step of {kind}: {first_line(error)}.",
            "The step must not branch on tensor values.",
        ) from None


def _with_constants(data: bytes, fixed: dict[str, Any]) -> bytes:
    """``data`` with what stays as it is in the model, instead of among its inputs."""
    model = onnx.load_from_string(data)
    inputs = [value for value in model.graph.input if value.name not in fixed]
    del model.graph.input[:]
    model.graph.input.extend(inputs)
    used = {name for node in model.graph.node for name in node.input}
    model.graph.initializer.extend(
        numpy_helper.from_array(numpy_of(value), name)
        for name, value in fixed.items()
        if name in used
    )
    written: bytes = model.SerializeToString()
    return written


def _compare(wanted: dict[str, Array], found: dict[str, Array], kind: str) -> None:
    largest = max(float(np.max(np.abs(value), initial=0)) for value in wanted.values())
    if not np.isfinite(largest):
        raise usage_error(
            f"the loss or gradients of {kind} are not finite on data like the example.",
            "Pass an example with the value range of your data.",
        )
    for name, value in wanted.items():
        own = float(np.max(np.abs(value), initial=0))
        allowed = OF_ITS_OWN * own + OF_THE_LARGEST * largest
        if found[name].shape != value.shape or not np.all(np.abs(found[name] - value) <= allowed):
            raise P2pfleetError(
                f"onnxruntime and torch disagree on {name!r} of {kind}.",
                "The derivative of a layer is exported incorrectly. Export smaller parts to find "
                "it, and rewrite it.",
            )


def _check_mean(step: TrainingModule, state: Sequence[Any], batch: Sequence[Any]) -> None:
    """That the loss is a mean over the batch: training averages over volunteers."""
    rows = batched(batch)
    doubled = [torch.cat([one, one]) if row else one for one, row in zip(batch, rows, strict=True)]
    once, twice = (numpy_of(step(*state, *values)[0]) for values in (batch, doubled))
    if apart(once, twice).any():
        raise usage_error(
            f"the loss is not a mean over the batch: it is {float(once):.4g}, but "
            f"{float(twice):.4g} with every row duplicated.",
            "Take the mean (reduction='mean').",
        )
