"""Units of a wanted length, found by running ever larger ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, TensorSpec
from p2pfleet.publishing.node.submit.ringers import Bench
from p2pfleet.publishing.node.submit.sizing import measures, next_size, sized, small_units
from p2pfleet.publishing.node.submit.submission import SubmitRequest
from p2pfleet.publishing.records.keywords import check_complete
from tests.support.requests import flat_request

FREE = ModelSignature((TensorSpec("x", "float32", (None, 4)),), ())


class Child:
    """Takes ``row_ms`` for each row, and has memory for ``most`` of them."""

    def __init__(self, row_ms: float, most: int = 10**9) -> None:
        self.row_ms, self.most = row_ms, most
        self.ran: list[int] = []

    async def execute(self, inputs: bytes) -> Execution:
        await trio.lowlevel.checkpoint()
        rows = decode_bundle(inputs, len(inputs))[0].shape[0]
        self.ran.append(rows)
        if rows > self.most:
            raise ExecutionFault("memory", "it needs more")
        return Execution(b"", max(1, round(rows * self.row_ms * 1000)), 99_999)

    def kill(self) -> None:
        pass


@pytest.fixture
def request_(tmp_path: Path) -> SubmitRequest:
    np.save(tmp_path / "small.npy", np.zeros((3, 4), np.float32))
    np.save(tmp_path / "large.npy", np.zeros((5_000, 4), np.float32))
    files = (str(tmp_path / "small.npy"), str(tmp_path / "large.npy"))
    return flat_request("m.onnx", files, "job", unit_seconds=1.0)


def chosen(request: SubmitRequest, child: Child, signature: ModelSignature = FREE) -> Any:
    async def load() -> Any:
        await trio.lowlevel.checkpoint()
        return child

    return trio.run(sized, request, Bench(cast("Any", child), load), signature)


def test_a_unit_gets_as_many_rows_as_take_the_wanted_time(request_: SubmitRequest) -> None:
    child = Child(row_ms=2)
    found = chosen(request_, child)
    assert found.split == "0:500"
    assert "about 1 s" in found.note
    assert sum(child.ran) < 700, "little more than one such unit was run for it"


def test_the_limits_of_the_job_and_the_end_of_the_file_are_kept(request_: SubmitRequest) -> None:
    tight = chosen(request_, Child(row_ms=0.5, most=100))
    assert 64 <= int(tight.split.removeprefix("0:")) <= 100
    assert "limit of the job (memory)" in tight.note
    whole = chosen(request_, Child(row_ms=0.01))
    assert whole.split == "0:5000"
    assert "no input is larger" in whole.note


def test_one_row_is_the_least(request_: SubmitRequest) -> None:
    slow = chosen(request_, Child(row_ms=9_000))
    assert (slow.split, "about 9 s" in slow.note) == ("0:1", True)
    with pytest.raises(P2pfleetError, match="cannot be run"):
        chosen(request_, Child(row_ms=1, most=0))


def test_a_model_that_takes_one_size_gets_it(request_: SubmitRequest) -> None:
    fixed = ModelSignature((TensorSpec("x", "float32", (8, 4)),), ())
    assert chosen(request_, Child(1), fixed).split == "0:8"


def test_a_size_that_is_known_is_not_looked_for(request_: SubmitRequest) -> None:
    assert measures(request_.reading)
    assert measures(request_.changed(split="1").reading)
    assert not measures(request_.changed(split="0:500").reading)
    assert not measures(request_.changed(unit_seconds=None).reading)


def test_who_cuts_inputs_into_crumbs_hears_of_it(request_: SubmitRequest) -> None:
    by_row = request_.changed(split="0", unit_seconds=None)
    (note,) = small_units(by_row.reading, 5_000, 2)
    assert "a unit takes 2 ms here" in note
    assert small_units(by_row.reading, 5_000, 200) == small_units(by_row.reading, 50, 2) == ()
    assert small_units(request_.reading, 5_000, 2) == ()


def test_a_unit_keeps_away_from_its_time_limit() -> None:
    check_complete(flat_request(unit_seconds=30, cpu_s=60))
    with pytest.raises(P2pfleetError, match="may be 2 times slower"):
        check_complete(flat_request(unit_seconds=31, cpu_s=60))


def test_steps_are_bounded() -> None:
    assert next_size(1, 1, 30_000) == 8
    assert next_size(100, 10_000, 30_000) == 300
    assert next_size(100, 25_000, 30_000) == 100
    assert next_size(100, 1, 30_000, refused=800) == 450
    assert next_size(100, 1, 30_000, refused=140) == 100
