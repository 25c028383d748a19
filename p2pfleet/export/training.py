"""Export a training step as one ONNX model: parameters and batch in, loss and gradients out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple

import numpy as np
import onnx
import torch
from onnx import helper, numpy_helper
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
from p2pfleet.export.splitting import SCALE, Terms, sums_of, totals_of
from p2pfleet.models.local_model import LocalModel
from p2pfleet.tables.inputs import Array
from p2pfleet.training.rounds import weighted_mean
from p2pfleet.training.totals import with_totals
from p2pfleet.training.train_step import GRADIENT, LOSS, Step

TARGET = "target"

OF_ITS_OWN = 1e-3
OF_THE_LARGEST = 1e-6
"""How far a parameter's gradient may lie from torch's, in parts of its largest element and of the
largest of all: some gradients are zero but for rounding."""


class TrainingModule(NamedTuple):
    """A module and its loss, as a function of everything that they depend on."""

    module: Any
    loss: Callable[[Any, Any], Any] | None
    learned: tuple[str, ...]
    fixed: tuple[str, ...]
    keywords: tuple[str, ...]  # the names of the inputs, if the module takes them by name
    sums: frozenset[int] = frozenset()  # the terms that are multiplied by the first fixed value

    def __call__(self, *values: Any) -> tuple[Any, ...]:
        """The loss and its gradients; ``values`` are what is learned, what is fixed, the inputs of
        the module, and the target."""
        learned = [value.detach().requires_grad_() for value in values[: len(self.learned)]]
        terms = Terms(self.sums, values[len(learned)]) if self.sums else None
        loss = self.forward((*learned, *values[len(learned) :]), terms)
        gradients = torch.autograd.grad(loss, learned, allow_unused=True, materialize_grads=True)
        return loss.detach(), *gradients

    def forward(self, values: Sequence[Any], terms: Terms | None) -> Any:
        """The loss alone."""
        known = dict(zip(self.learned + self.fixed, values, strict=False))
        *inputs, target = values[len(known) :]
        known.pop(SCALE, None)
        named = dict(zip(self.keywords, inputs, strict=False))
        named |= {"labels": target} if self.loss is None else {}
        unnamed = () if self.keywords else tuple(inputs)
        # Other kinds of attention have no derivative that could be taken apart.
        with torch.enable_grad(), sdpa_kernel(SDPBackend.MATH), terms or nullcontext():
            output = functional_call(self.module, known, unnamed, named)
            loss = (output["loss"] if self.loss is None else self.loss(output, target)).reshape(())
            return terms.whole(loss) if terms else loss


def step_of(
    module: Any, loss: Callable[[Any, Any], Any] | None, example: Any
) -> tuple[bytes, dict[str, Array]]:
    """See ``p2pfleet.export.train_step``; the model, and the parameters by name."""
    kind = kind_of(module)
    if not isinstance(example, tuple | list) or len(example) != 2:
        raise usage_error(
            "the example of a training step must be a pair of inputs and target.",
            "Pass (inputs, target); inputs may be a tuple or a dictionary of tensors.",
        )
    given, target = example
    keywords = tuple(given) if isinstance(given, Mapping) else ()
    batch = (*tensors([given[name] for name in keywords] or given), *tensors(target))
    inputs = [*(keywords or input_names(module, len(batch) - 1, kind)), TARGET]
    learned, fixed = _state(module, inputs, kind)
    step = TrainingModule(module, loss, tuple(learned), tuple(fixed), keywords)
    _check(step, (*learned.values(), *fixed.values()), batch, kind)
    if all(batched(batch)) and (sums := _sums(step, (*learned.values(), *fixed.values()), batch)):
        fixed = {SCALE: torch.ones(()), **fixed}
        step = step._replace(fixed=tuple(fixed), sums=sums)
    state = (*learned.values(), *fixed.values())

    outputs = [LOSS, *(GRADIENT + name for name in learned)]
    graph = _traced(step, (*state, *batch), kind)
    free = (*(False for _ in state), *batched(batch))
    names = [*learned, *fixed, *inputs]
    written = onnx_of(graph, (*state, *batch), free, names, outputs, kind)
    data = _with_constants(written, fixed)

    def arrays(some: Sequence[Any], keys: Sequence[str] = inputs) -> dict[str, Array]:
        return dict(zip(keys, map(numpy_of, some), strict=True))

    model = admitted(data, kind)
    parameters = {name: numpy_of(value) for name, value in learned.items()}
    any_size = is_free(model, inputs[0])
    first, second = random_batches(batch, any_size)
    for random in (first, second):
        found = run(model, {**parameters, **arrays(random)}, kind)
        _compare(arrays(step(*state, *random), outputs), found, kind)

    # A step of one size has no totals. Other labels show whether it would need them.
    units = [batch, second, (*batch[:-1], torch.zeros_like(batch[-1]))]
    if any_size and all(batched(batch)):
        data = with_totals(data, totals_of(data, parameters, arrays(batch)))
        units = [tuple(one[:1] for one in batch), tuple(one[1:] for one in batch), second]
    elif any(batched(batch)) and not all(batched(batch)):
        return data, parameters  # fit cuts every input into rows, so this step is for submit
    try:
        wanted = step(*state, *map(torch.cat, zip(*units, strict=True)))
    except Exception:  # the module's own: it takes one size only, so torch has no such step
        return data, parameters
    parts = list(map(arrays, units))
    model = admitted(Step(data, parameters).holding(parameters, parts), kind)
    _check_round(arrays(wanted, outputs), model, parts, kind)
    return data, parameters


def _sums(step: TrainingModule, state: Sequence[Any], batch: Sequence[Any]) -> frozenset[int]:
    """Find the terms of the loss that are sums over the rows."""
    state = [one.detach().requires_grad_(n < len(step.learned)) for n, one in enumerate(state)]
    once, twice = Terms(), Terms()
    step.forward((*state, *batch), once)
    with suppress(Exception):  # the module's own: it takes one size only
        step.forward((*state, *(torch.cat([one, one]) for one in batch)), twice)
    return sums_of(once, twice)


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
    if SCALE in fixed:  # a total is the output of a node
        used.discard(SCALE)
        model.graph.node.insert(0, helper.make_node("Constant", [], [SCALE], value_float=1.0))
        declared = helper.make_tensor_value_info(SCALE, onnx.TensorProto.FLOAT, [])
        model.graph.value_info.append(declared)
    model.graph.initializer.extend(
        numpy_helper.from_array(numpy_of(value), name)
        for name, value in fixed.items()
        if name in used
    )
    written: bytes = model.SerializeToString()
    return written


def _compare(wanted: dict[str, Array], found: dict[str, Array], kind: str) -> None:
    if not all(np.isfinite(value).all() for value in wanted.values()):
        raise usage_error(
            f"the loss or gradients of {kind} are not finite on data like the example.",
            "Pass an example with the value range of your data, and with labels that count.",
        )
    if name := _differing(wanted, found):
        raise P2pfleetError(
            f"onnxruntime and torch disagree on {name!r} of {kind}.",
            "The derivative of a layer is exported incorrectly. Export smaller parts to find "
            "it, and rewrite it.",
        )


def _differing(wanted: dict[str, Array], found: dict[str, Array]) -> str:
    """Return the first output that is not torch's, or an empty string."""
    largest = max(float(np.max(np.abs(value), initial=0)) for value in wanted.values())
    for name, value in wanted.items():
        own = float(np.max(np.abs(value), initial=0))
        allowed = OF_ITS_OWN * own + OF_THE_LARGEST * largest
        if found[name].shape != value.shape or not np.all(np.abs(found[name] - value) <= allowed):
            return name
    return ""


def _check_round(wanted: dict[str, Array], model: LocalModel, units: list[Any], kind: str) -> None:
    """That a round of ``fit`` over ``units`` gives what torch gives for all their rows."""
    parts, rows = [run(model, unit, kind) for unit in units], [len(one[TARGET]) for one in units]
    found = {name: weighted_mean([one[name] for one in parts], rows) for name in wanted}
    if name := _differing(wanted, found):
        raise usage_error(
            f"the loss cannot be split over rows: {name!r} of a batch does not follow from its "
            f"parts (the loss is {wanted[LOSS]:.4g}, and {found[LOSS]:.4g} from the parts).",
            "Use a mean or a sum of each row's own loss, which does not depend on other outputs."
            if is_free(model, TARGET)
            else "Pass an example of two or more rows, and a module that takes any number.",
        )
