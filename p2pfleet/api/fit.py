"""Training on volunteers: each round is a job whose units are shards of the data."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from p2pfleet.api.errors import UnitFailed
from p2pfleet.api.files import Arrays, Model, model_bytes, write_arrays
from p2pfleet.api.trio_client import Job
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.models.side_files import LOCATION
from p2pfleet.models.weights import separated
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.publishing.records.keywords import merged
from p2pfleet.training import Fitted, Plan, Step, fit


@runtime_checkable
class TrainStep(Protocol):
    """What ``p2pfleet.export.train_step`` makes: a model, and the parameters to begin with."""

    @property
    def model(self) -> Model:
        """The train step."""
        ...

    @property
    def parameters(self) -> Arrays:
        """float32 arrays by name."""
        ...


def step_of(train_step: Model | TrainStep, params: Arrays | None) -> Step:
    """The train step, checked. Raises :class:`P2pfleetError`."""
    if isinstance(train_step, TrainStep):
        params = train_step.parameters if params is None else params
        train_step = train_step.model
    if params is None:
        raise usage_error(
            "the train step has no initial parameters.",
            "Pass params, a dictionary of float32 arrays by name.",
        )
    return Step(model_bytes(train_step), params)


def fit_here(
    train_step: Model | TrainStep, params: Arrays | None, dataset: Arrays, **plan: Any
) -> Fitted:
    """Train like :meth:`Client.fit`, but in this process and without a network.

    It runs the model as volunteers do, so processors that round alike give identical results.

    Args:
        train_step: The result of ``export.train_step``, or an equivalent ONNX model.
        params: Initial float32 parameters by name; ``None`` uses those of the train step.
        dataset: One array per data input, with rows along axis 0.
        **plan: The fields of ``training.Plan``; ``rounds`` is required.

    Returns:
        The trained parameters and the loss of each round.

    Raises:
        P2pfleetError: An argument is invalid, a round failed, or training diverged.
    """
    from p2pfleet.models.local_model import LocalModel  # imports onnxruntime

    step = step_of(train_step, params)

    def compute(model: bytes, units: Mapping[int, Arrays], number: int) -> list[Arrays]:
        graph, weights = separated(model, step.parameters)  # that changes the rounding
        own = LocalModel(graph, weights=b"".join(weights))
        try:
            return [own.run(arrays) for arrays in units.values()]
        except ExecutionFault as fault:
            raise P2pfleetError(
                f"round {number} cannot be computed: {fault.reason}",
                "Volunteers would fail in the same way: correct the train step or the data.",
            ) from fault

    return fit(step, dataset, Plan(**plan), compute)


ROUND_AUDIT = 0.1
"""A round has so few units that the usual default would execute them all again."""


class _RoundJob(Job):
    """A round. Its optimisation level is fixed, so it equals :func:`fit_here` on any terms."""

    def _fields(self) -> dict[str, Any]:
        return {"full_optimization": False}


@dataclass
class Volunteers:
    """Compute rounds on volunteers, from files that it writes to ``folder``.

    With ``kept`` there is a checkpoint: an interrupted round then keeps running, and the first
    round may be one that an earlier call published. The constants named ``learned`` are the only
    ones that change between rounds.
    """

    folder: Path
    publish: Callable[[Job], Any]
    name: str
    terms: Mapping[str, Any]
    kept: bool
    learned: Collection[str]
    _begun: bool = False
    _last: Any = None

    def __call__(self, model: bytes, units: Mapping[int, Arrays], number: int) -> list[Arrays]:
        """One round; see ``Compute``."""
        path = self.folder / "model.onnx"
        graph, weights = separated(model, self.learned)
        path.write_bytes(graph)
        if weights and not self._begun:
            with (self.folder / LOCATION).open("wb") as side_file:
                side_file.writelines(weights)
        inputs = [self.folder / f"{unit:06d}.npz" for unit in units]
        for file, arrays in zip(inputs, units.values(), strict=True):
            if not file.exists():  # a unit's data are the same in every round
                write_arrays(file, arrays)
        own = {
            **merged({"audit": ROUND_AUDIT}, self.terms),
            "resume": self.kept and not self._begun,
        }
        job = self.publish(_RoundJob(path, inputs, name=f"{self.name}, round {number}", **own))
        self._begun = True
        self.forget()  # not before: both rounds have the same blobs, which are on the disk once
        try:
            found = {one.index: one.answer() for one in job.results(final=True)}
            if len(found) < len(units):
                progress = job.progress()
                why = progress.reason or f"it is {progress.state}"
                raise P2pfleetError(
                    f"round {number} ended before all units were computed: {why}.",
                    "Call fit again; with a checkpoint it resumes from the previous round.",
                )
        except BaseException as error:
            if not self.kept or isinstance(error, UnitFailed):
                with suppress(P2pfleetError):
                    job.cancel(collect=False)
            raise
        self._last = job
        return [found[index] for index in range(len(units))]

    def forget(self) -> None:
        """Remove the job of the last round, whose gradients have been applied."""
        last, self._last = self._last, None
        if last is not None:
            with suppress(P2pfleetError):
                last.remove()
