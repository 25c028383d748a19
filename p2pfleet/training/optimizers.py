"""Optimizers: SGD with momentum, and Adam."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs import Array


class Optimizer(Protocol):
    """The interface of an optimizer.

    Attributes:
        slots: Names of the state arrays kept per parameter. Each has its shape and starts at zero.
    """

    slots: ClassVar[tuple[str, ...]]

    def step(
        self, number: int, value: Array, gradient: Array, kept: Mapping[str, Array]
    ) -> tuple[Array, dict[str, Array]]:
        """Update one parameter without modifying the arguments.

        Args:
            number: The step number, from 1.
            value: The current parameter.
            gradient: Its aggregated gradient.
            kept: Its state arrays by slot name.

        Returns:
            The new value and the new state arrays.
        """
        ...


@dataclass(frozen=True)
class SGD:
    """Stochastic gradient descent with momentum (B. Polyak, 1964), as in ``torch.optim.SGD``.

    Attributes:
        rate: Learning rate, above 0.
        momentum: From 0 to below 1. The step is ``rate * v``, with ``v = momentum * v + gradient``.
        weight_decay: Multiple of the parameter that is added to its gradient.
    """

    rate: float = 0.1
    momentum: float = 0.0
    weight_decay: float = 0.0
    slots: ClassVar[tuple[str, ...]] = ("velocity",)

    def __post_init__(self) -> None:
        _check("rate", self.rate, math.inf, zero=False)
        _check("momentum", self.momentum, 1)
        _check("weight_decay", self.weight_decay, math.inf)

    def step(
        self, number: int, value: Array, gradient: Array, kept: Mapping[str, Array]
    ) -> tuple[Array, dict[str, Array]]:
        """Update one parameter; see :meth:`Optimizer.step`."""
        velocity = self.momentum * kept["velocity"] + (gradient + self.weight_decay * value)
        return value - self.rate * velocity, {"velocity": velocity}


@dataclass(frozen=True)
class Adam:
    """Adam (D. Kingma and J. Ba, 2015, algorithm 1).

    Attributes:
        rate: Learning rate, above 0.
        beta1: Decay of the mean gradient, from 0 to below 1.
        beta2: Decay of the mean squared gradient, from 0 to below 1.
        epsilon: Added to the denominator, above 0.
        weight_decay: Decoupled weight decay (AdamW; I. Loshchilov and F. Hutter, 2019).
    """

    rate: float = 1e-3
    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.0
    slots: ClassVar[tuple[str, ...]] = ("mean", "square")

    def __post_init__(self) -> None:
        _check("rate", self.rate, math.inf, zero=False)
        _check("beta1", self.beta1, 1)
        _check("beta2", self.beta2, 1)
        _check("epsilon", self.epsilon, math.inf, zero=False)
        _check("weight_decay", self.weight_decay, math.inf)

    def step(
        self, number: int, value: Array, gradient: Array, kept: Mapping[str, Array]
    ) -> tuple[Array, dict[str, Array]]:
        """Update one parameter; see :meth:`Optimizer.step`."""
        mean = self.beta1 * kept["mean"] + (1 - self.beta1) * gradient
        square = self.beta2 * kept["square"] + (1 - self.beta2) * gradient * gradient
        root = np.sqrt(square / (1 - self.beta2**number)) + self.epsilon
        step = self.rate * (mean / (1 - self.beta1**number)) / root
        shrunk = value - self.rate * self.weight_decay * value
        return shrunk - step, {"mean": mean, "square": square}


def _check(name: str, value: float, below: float, *, zero: bool = True) -> None:
    """Raise :class:`P2pfleetError` unless ``value`` lies from 0 to under ``below``."""
    if isinstance(value, int | float) and 0 <= value < below and (zero or value):
        return
    least = "from 0" if zero else "above 0"
    most = "" if math.isinf(below) else f" to below {below:g}"
    raise usage_error(f"{name} cannot be {value!r}.", f"Give a number {least}{most}.")


ADAM = Adam()
