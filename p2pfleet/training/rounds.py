"""The training loop."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tables.inputs import Array, describe
from p2pfleet.training.checkpoint import Checkpoint, State
from p2pfleet.training.optimizers import ADAM, Optimizer
from p2pfleet.training.order import Order
from p2pfleet.training.totals import split_totals
from p2pfleet.training.train_step import GRADIENT, LOSS, Step

Aggregate = Callable[[Sequence[Array], Sequence[int]], Array]


def weighted_mean(found: Sequence[Array], rows: Sequence[int]) -> Array:
    """The mean over all rows, where each of ``found`` is the mean over so many of them.

    Added up in double precision, in the order given: so it does not depend on who was first.
    """
    total = np.zeros(found[0].shape, np.float64)
    for one, count in zip(found, rows, strict=True):
        total += one.astype(np.float64) * count
    return np.asarray(total / sum(rows), found[0].dtype)


def coordinate_median(found: Sequence[Array], rows: Sequence[int]) -> Array:
    """The median of each element, whatever the number of rows (D. Yin and others, 2018).

    While less than half of the units are wrong, each element lies between those of right ones.
    """
    return np.asarray(np.median(np.stack(found), axis=0), found[0].dtype)


AGGREGATES: dict[str, Aggregate] = {"mean": weighted_mean, "median": coordinate_median}


Arrays = Mapping[str, Array]
Compute = Callable[[bytes, Mapping[int, Arrays], int], Sequence[Arrays]]
"""The outputs of a model for each of these units, in their order. Data of a unit stay the same from
round to round; the last argument is the number of the round."""


@dataclass(frozen=True, slots=True)
class Round:
    """A completed training round.

    Attributes:
        number: The round number, from 1.
        loss: The aggregated loss on the round's data, before the update.
        parameters: The parameters after the update.
        seconds: Duration of the round.
    """

    number: int
    loss: float
    parameters: Mapping[str, Array]
    seconds: float


@dataclass(frozen=True, slots=True)
class Fitted:
    """The result of training.

    Attributes:
        parameters: The trained float32 parameters by name.
        losses: The loss of every round, including those restored from a checkpoint.
    """

    parameters: dict[str, Array]
    losses: tuple[float, ...]


@dataclass(frozen=True)
class Plan:
    """Training settings; see :meth:`Client.fit`. Invalid values raise :class:`P2pfleetError`.

    Attributes:
        rounds: Total number of rounds.
        optimizer: The update rule.
        aggregate: ``"mean"`` or ``"median"``.
        units: Number of data shards.
        units_a_round: Maximum number of shards per round; ``None`` uses all.
        seed: Seed for shuffling.
        checkpoint: File to save to and resume from.
        on_round: Called after each round.
    """

    rounds: int
    optimizer: Optimizer = ADAM
    aggregate: str = "mean"
    units: int = 8
    units_a_round: int | None = None
    seed: int = 0
    checkpoint: str | os.PathLike[str] | None = None
    on_round: Callable[[Round], object] | None = None

    def __post_init__(self) -> None:
        for name in ("rounds", "units", "units_a_round"):
            count = getattr(self, name)
            if (type(count) is not int or count < 1) and (count, name) != (None, "units_a_round"):
                raise usage_error(f"{name} cannot be {count!r}.", "Use an integer of at least 1.")
        if type(self.seed) is not int or not 0 <= self.seed < 2**64:
            raise usage_error(
                f"seed cannot be {self.seed!r}.", "Give a number from 0 to below 2**64."
            )
        if self.aggregate not in AGGREGATES:
            raise usage_error(
                f"unknown aggregate {self.aggregate!r}.",
                f"Choose one of {', '.join(map(repr, AGGREGATES))}.",
            )


def fit(step: Step, dataset: Arrays, plan: Plan, compute: Compute) -> Fitted:
    """Run the training loop, resuming from the checkpoint if it exists.

    Args:
        step: The train step and its initial parameters.
        dataset: One array per input in ``step.data``, with rows along axis 0.
        plan: The training settings.
        compute: ``compute(model, units, round_number)`` returns each unit's outputs, in order.

    Returns:
        The trained parameters and the loss of each round.

    Raises:
        P2pfleetError: The data or the checkpoint does not fit the step, or training diverged.
    """
    order = _order(step, dataset, plan)
    slots, checkpoint, state = plan.optimizer.slots, None, None
    if plan.checkpoint is not None:
        model, _ = split_totals(step.model)  # an export that names no totals is the same step
        checkpoint = Checkpoint(Path(plan.checkpoint).expanduser(), model, order)
        state = checkpoint.load(step.parameters, slots)
    if state is None:
        zeros = {name: np.zeros_like(value) for name, value in step.parameters.items()}
        state = State(step.parameters, {name: dict.fromkeys(slots, zeros[name]) for name in zeros})
    cut = order.cut()
    while len(state.losses) < plan.rounds:
        begin, number = time.monotonic(), len(state.losses)
        units = {
            unit: {spec.name: dataset[spec.name][cut[unit]] for spec in step.data}
            for unit in order.of_round(number)
        }
        found = compute(step.holding(state.parameters, list(units.values())), units, number + 1)
        state = _stepped(state, found, [len(cut[unit]) for unit in units], plan)
        if checkpoint is not None:
            checkpoint.save(state)
        if plan.on_round is not None:
            seconds = time.monotonic() - begin
            plan.on_round(Round(number + 1, state.losses[-1], state.parameters, seconds))
    return Fitted(state.parameters, state.losses)


def _stepped(state: State, found: Sequence[Arrays], rows: Sequence[int], plan: Plan) -> State:
    """After one more round, whose units had so many ``rows`` and gave what was ``found``."""
    number = len(state.losses) + 1
    aggregate = AGGREGATES[plan.aggregate]
    loss = float(aggregate([outputs[LOSS] for outputs in found], rows))
    parameters, slots = {}, {}
    for name, value in state.parameters.items():
        gradients = [outputs[GRADIENT + name] for outputs in found]
        for one in gradients:
            if one.shape != value.shape:
                raise usage_error(
                    f"{GRADIENT}{name} is {describe(one.dtype.name, one.shape)}, but the "
                    f"parameter is {describe(value.dtype.name, value.shape)}.",
                    "Correct the train step: the shapes must match.",
                )
        gradient = aggregate(gradients, rows)
        stepped, slots[name] = plan.optimizer.step(number, value, gradient, state.slots[name])
        parameters[name] = np.asarray(stepped, np.float32)
    if not np.isfinite(loss) or not all(np.isfinite(one).all() for one in parameters.values()):
        raise P2pfleetError(
            f"the training diverged in round {number}: parameters became infinite (loss {loss:g}).",
            "Lower the learning rate. A checkpoint, if used, has the previous round.",
        )
    return State(parameters, slots, (*state.losses, loss))


def _order(step: Step, dataset: Arrays, plan: Plan) -> Order:
    """Raises :class:`P2pfleetError` if the data do not fit the train step."""
    wanted = {spec.name: spec for spec in step.data}
    if set(dataset) != set(wanted):
        raise usage_error(
            f"the dataset has {', '.join(map(repr, sorted(dataset))) or 'nothing'}, but the train "
            f"step needs {', '.join(map(repr, wanted))}.",
            "Pass one array per input.",
        )
    rows = {name: len(array) if np.ndim(array) else 0 for name, array in dataset.items()}
    if len(set(rows.values())) > 1:
        told = ", ".join(f"{name!r} has {count}" for name, count in rows.items())
        raise usage_error(
            f"the arrays of the dataset differ in length: {told}.", "Pass equally long arrays."
        )
    count = min(rows.values())
    if count < plan.units:
        raise usage_error(
            f"{count} rows of data cannot be split into {plan.units} units.", "Use fewer units."
        )
    return Order(plan.seed, count, plan.units, min(plan.units, plan.units_a_round or plan.units))
