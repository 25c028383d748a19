"""Training in one process: what is learned, and how it goes on from a checkpoint."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import helper

from p2pfleet import SGD, Adam, Fitted, P2pfleetError, Round, fit_here
from p2pfleet.export import TrainStep
from p2pfleet.training import Step
from tests.sandbox import models
from tests.support.jobs.training import PLAN, learn
from tests.training.steps import (
    CONSTANTS,
    F32,
    FLOAT,
    INPUTS,
    LEAST_SQUARES,
    NODES,
    OUTPUTS,
    line,
    zeros,
)


def sentence(call: Any, *args: Any, **words: Any) -> str:
    """What somebody reads who does something wrong."""
    with pytest.raises(P2pfleetError) as caught:
        call(*args, **words)
    assert caught.value.advice
    return str(caught.value)


def same(one: Fitted, two: Fitted) -> bool:
    """To the bit."""
    return one.losses == two.losses and all(
        value.tobytes() == two.parameters[name].tobytes() for name, value in one.parameters.items()
    )


@pytest.mark.parametrize("aggregate", ["mean", "median"])
def test_it_finds_the_line_that_the_data_lie_on(aggregate: str) -> None:
    found = learn(200, optimizer=SGD(0.1), aggregate=aggregate, units_a_round=None)
    assert found.parameters["w"] == pytest.approx([1, -2, 3], abs=1e-3)
    assert found.parameters["b"] == pytest.approx(0.5, abs=1e-3)
    assert len(found.losses) == 200
    assert found.losses[0] > 5
    assert found.losses[-1] < 1e-5


def test_a_round_over_all_units_is_a_step_over_all_data() -> None:
    found = learn(1, optimizer=SGD(0.5), units=7, units_a_round=None)
    data = line()
    error = -data["y"].astype(np.float64)
    assert found.losses[0] == pytest.approx(np.mean(error**2), rel=1e-5)
    assert found.parameters["b"] == pytest.approx(-0.5 * np.mean(2 * error), rel=1e-5)
    gradient = (2 * error[:, None] * data["x"]).mean(axis=0)
    assert found.parameters["w"] == pytest.approx(-0.5 * gradient, rel=1e-4)


def test_each_round_is_told_and_a_train_step_may_bring_its_parameters() -> None:
    told: list[Round] = []
    step = TrainStep(model=LEAST_SQUARES, parameters=zeros())
    found = fit_here(step, None, line(), rounds=3, on_round=told.append, **PLAN)
    assert same(found, learn(3))
    assert [one.number for one in told] == [1, 2, 3]
    assert tuple(one.loss for one in told) == found.losses
    assert told[-1].parameters["w"].tolist() == found.parameters["w"].tolist()


# ---- checkpoints -----------------------------------------------------------------------------


@pytest.mark.parametrize("stop", [1, 3, 6])
def test_who_goes_on_from_a_checkpoint_learns_the_same(tmp_path: Path, stop: int) -> None:
    file = tmp_path / "run.safetensors"
    learn(stop, file)
    assert same(learn(7, file), learn(7))
    assert same(learn(7, file), learn(7)), "nothing is left to do"


def killed(call: int, file: Path) -> bool:
    """Whether a process that makes a second round is killed at its so many-th call of the system
    that concerns the disk, with half of the data written."""
    child = os.fork()
    if child:
        return os.WIFSIGNALED(os.waitpid(child, 0)[1])
    left = call
    write = os.pwrite

    def deadly(name: str) -> Any:
        function = getattr(os, name)

        def called(*args: Any, **words: Any) -> Any:
            nonlocal left
            left -= 1
            if not left:
                if name == "pwrite":
                    write(args[0], args[1][: len(args[1]) // 2], args[2])
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*args, **words)

        return called

    try:
        for name in ("open", "pwrite", "fsync", "replace"):
            setattr(os, name, deadly(name))
        learn(2, file)
    finally:
        os._exit(0)


def test_a_checkpoint_is_whole_whenever_its_writer_is_killed(tmp_path: Path) -> None:
    file, rounds, call = tmp_path / "run.safetensors", [], 1
    learn(1, file)
    first = file.read_bytes()
    while killed(call, file):
        rounds.append(len(learn(1, file).losses))
        assert same(learn(3, file), learn(3))
        file.write_bytes(first)
        call += 1
    assert rounds == sorted(rounds)
    assert set(rounds) == {1, 2}, "the old one until the new one is whole"


def test_other_programs_can_read_the_parameters(tmp_path: Path) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    found = learn(2, tmp_path / "run.safetensors")
    read = safetensors.load_file(tmp_path / "run.safetensors")
    assert read["w"].tolist() == found.parameters["w"].tolist()
    assert read["b"].shape == ()


def test_a_damaged_checkpoint_is_told_of(tmp_path: Path) -> None:
    file = tmp_path / "run.safetensors"
    learn(2, file)
    whole = file.read_bytes()
    cut = [whole[:length] for length in (0, 4, 40, len(whole) // 2, len(whole) - 1)]
    turned = []
    for place in range(0, len(whole), 37):
        data = bytearray(whole)
        data[place] ^= 4
        turned.append(bytes(data))
    for data in (*cut, *turned, b"nothing of this kind" * 9):
        file.write_bytes(data)
        told = sentence(learn, 3, file)
        assert told.startswith(f"the checkpoint {file} ")
        assert file.read_bytes() == data, "it is left for its owner to look at"


def test_a_checkpoint_without_a_format_version_still_opens(tmp_path: Path) -> None:
    """p2pfleet 0.1.0 wrote the file, with ``learn(2, file)``."""
    file = tmp_path / "run.safetensors"
    file.write_bytes((Path(__file__).parent / "format_1" / "checkpoint.safetensors").read_bytes())
    assert b"fit.format" not in file.read_bytes()
    assert len(learn(1, file).losses) == 2
    assert learn(5, file).losses == pytest.approx(learn(5).losses, rel=1e-4)
    assert b"fit.format" in file.read_bytes()


def test_a_checkpoint_of_a_newer_format_asks_for_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "run.safetensors"
    with monkeypatch.context() as newer:
        newer.setattr("p2pfleet.training.checkpoint.FORMAT", 3)
        learn(2, file)
    told = sentence(learn, 3, file)
    assert "format 3" in told
    assert "Upgrade" in told


def test_a_checkpoint_of_something_else_is_told_of(tmp_path: Path) -> None:
    file = tmp_path / "run.safetensors"
    learn(2, file)
    belongs = f"the checkpoint {file} does not match this training run: "
    assert f"{belongs}it was made with another optimizer" in sentence(
        learn, 3, file, optimizer=SGD(1)
    )
    assert f"{belongs}its data were in another order (seed=0, rows=40, units=5, a_round=2)" in (
        sentence(learn, 3, file, seed=1)
    )
    renamed = models.model(NODES, INPUTS[::-1], OUTPUTS, CONSTANTS)
    assert f"{belongs}it was made with another train step" in sentence(
        fit_here, renamed, zeros(), line(), rounds=3, checkpoint=file, **PLAN
    )
    assert "is a folder" in sentence(learn, 1, tmp_path)
    assert "cannot be written: " in sentence(learn, 1, tmp_path / "none" / "run")
    assert len(learn(3, file, optimizer=Adam(0.01)).losses) == 3, "a lower rate is no other one"


def test_training_that_diverges_ends_and_keeps_the_round_before(tmp_path: Path) -> None:
    file = tmp_path / "run.safetensors"
    with np.errstate(all="ignore"):
        told = sentence(learn, 1000, file, optimizer=SGD(1e8))
    assert "the training diverged in round " in told
    assert "Lower the learning rate" in told
    assert np.isfinite(learn(1, file, optimizer=SGD(0.1)).losses).all()


# ---- wrong use -------------------------------------------------------------------------------


def test_train_steps_that_are_none_are_refused() -> None:
    def told(**changed: Any) -> str:
        made = {"nodes": NODES, "inputs": INPUTS, "outputs": OUTPUTS, "constants": CONSTANTS}
        return sentence(Step, models.model(**{**made, **changed}), zeros())

    assert "'loss' as a float32 scalar: it is missing" in told(outputs=OUTPUTS[1:])
    assert "outputs no gradient" in told(outputs=OUTPUTS[:1])
    assert "the parameter 'b' does not belong" in told(outputs=OUTPUTS[:2])
    assert "cannot be used as a model" in sentence(Step, b"nothing", zeros())
    squares: models.Value = ("squares", FLOAT, ["n"])
    assert "outputs no gradient" in told(outputs=[OUTPUTS[0], squares])


def test_a_gradient_of_another_shape_is_no_gradient() -> None:
    short = [*NODES[:-1], helper.make_node("ReduceMean", ["each"], ["grad.w"], keepdims=0)]
    step = models.model(short, INPUTS, [*OUTPUTS[::2], ("grad.w", FLOAT, None)], CONSTANTS)
    told = sentence(fit_here, step, zeros(), line(), rounds=1)
    assert "grad.w is float32[], but the parameter is float32[3]" in told


def test_parameters_and_data_that_do_not_fit_are_refused() -> None:
    def told(parameters: Any = None, data: Any = None, **plan: Any) -> str:
        own, plan = zeros() | (parameters or {}), {"rounds": 1, **PLAN, **plan}
        return sentence(fit_here, LEAST_SQUARES, own, {**line(), **(data or {})}, **plan)

    assert "'w' is float64[3], but the train step needs float32[3]" in told({"w": np.zeros(3)})
    assert "'w' is float32[4], but the train step needs" in told({"w": np.zeros(4, F32)})
    assert "'w' has NaNs" in told({"w": np.full(3, np.nan, F32)})
    assert "'w' is a list" in told({"w": [0, 0, 0]})
    assert "'z' does not belong" in told({"z": np.zeros(1, F32)})
    assert "no initial parameters" in sentence(fit_here, LEAST_SQUARES, None, line(), rounds=1)
    assert "differ in length: 'x' has 40, 'y' has 3" in told(data={"y": np.zeros(3, F32)})
    assert "the dataset has 'x', 'y', 'z', but the train step needs 'x', 'y'" in told(
        data={"z": np.zeros(40, F32)}
    )
    assert "'y'" in told(data={"y": np.full(40, 1e300)})  # float64 that does not fit float32
    assert "40 rows of data cannot be split into 41 units" in told(units=41)
    assert "units cannot be 0" in told(units=0)
    assert "rounds cannot be 1.5" in told(rounds=1.5)
    assert "unknown aggregate 'mode'" in told(aggregate="mode")
    assert "seed cannot be -1" in told(seed=-1)
