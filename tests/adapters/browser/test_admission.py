"""Test the admission of jobs to tabs, with the node's real sandbox."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from onnx import TensorProto, helper

from p2pfleet.adapters.browser import admission
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import PLAIN, Exact, Limits, RunOptions, WeightBlob
from p2pfleet.core.model.needs import class_need
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.sandbox import SandboxConfig
from p2pfleet.sandbox.reader import ModelReader
from p2pfleet.sandbox.selector import BACKENDS, open_executors
from tests.sandbox import models
from tests.sandbox.guarded import guarded

from .gateway import LIMITS, StoredBytes, fault_of, work_of

QUANTISED = models.model(
    [helper.make_node("QuantizeLinear", ["x", "scale"], ["y"])],
    [("x", TensorProto.FLOAT, [1])],
    [("y", TensorProto.UINT8, [1])],
    {"scale": np.float32(1)},
)


def chain(first_input: str) -> bytes:
    """Two nodes in the wrong order, which onnxruntime accepts unless they form a cycle."""
    nodes = [helper.make_node("Relu", ["h"], ["y"]), helper.make_node("Relu", [first_input], ["h"])]
    return models.model(nodes, [("x", TensorProto.FLOAT, [1])], [("y", TensorProto.FLOAT, [1])])


@guarded()
async def test_tabs_get_only_what_suits_them_and_each_model_is_checked_once() -> None:
    floats, stored = models.doubling(), {}
    template = work_of(floats).manifest
    backend = next(one for one in BACKENDS if one.available)
    async with backend.open(SandboxConfig(idle=False, nice=0), None) as sandbox:
        admit = admission(sandbox)

        async def check(model, options=PLAIN, needs=(), **changes):
            manifest = msgspec.structs.replace(template, model=cid_of(model), **changes)
            return await admit(
                manifest, options, needs, stored.setdefault(model, StoredBytes(model))
            )

        work = await check(floats, RunOptions(batch=4, items=8), ("batches", "contrib_ops"))
        assert work.signature == work_of(floats).signature
        await check(models.doubling("int64"), comparison=Exact())
        await check(chain("x"))
        for word, model, terms in (
            ("exactly", floats, {"comparison": Exact()}),
            ("numeric class", floats, {"needs": (class_need(bytes(32)),)}),
            ("generates", floats, {"needs": ("drafts", "generation")}),
            ("weights", floats, {"options": RunOptions(weights=(WeightBlob(bytes(32), 1),))}),
            ("teleport", floats, {"needs": ("teleport",)}),
            ("1,024 MiB", floats, {"model_bytes": 2**30 + 1}),
            ("2,048 MiB", floats, {"limits": Limits(2**31 + 1, 1, 1)}),
            ("quantised", QUANTISED, {}),
            ("refused", models.external_data("weights.bin"), {}),
            ("cycle", chain("y"), {}),
            ("refused", b"junk", {}),
            ("refused", b"junk", {}),
        ):
            with pytest.raises(Unsuited, match=word):
                await check(model, **terms)
        with pytest.raises(Unsuited, match="generates"):
            await check(b"never read", needs=("generation",))
    assert [(one.opened, one.pieces) for one in stored.values()] == [(1, [])] * 7 + [(0, [])]


@guarded()
async def test_the_check_needs_neither_onnxruntime_nor_memory_for_the_model() -> None:
    model, config = models.matmul(4096), SandboxConfig(memory_bytes=32 * 2**20, idle=False, nice=0)
    stored, expected = StoredBytes(model), work_of(model).signature
    assert stored.size > 2 * config.memory_bytes
    async with open_executors(config) as executors:
        for sandbox in (executors.strangers, ModelReader(config, executors.strangers.report)):
            assert await sandbox.inspect(stored, LIMITS) == expected
            fault = await fault_of(sandbox.inspect(StoredBytes(models.external_data("x")), LIMITS))
            assert fault.kind == "model"


def with_outputs(names, shape=(1,)):
    nodes = [helper.make_node("Relu", ["x"], [name]) for name in dict.fromkeys(names)]
    outputs = [(name, TensorProto.FLOAT, shape) for name in names]
    return models.model(nodes, [("x", TensorProto.FLOAT, [1])], outputs)


@pytest.mark.parametrize(
    "model",
    [
        pytest.param(with_outputs([f"y{n}" for n in range(1025)]), id="many outputs"),
        pytest.param(with_outputs([f"{n:0250}" for n in range(1000)]), id="many long names"),
        pytest.param(with_outputs(["y" * 257]), id="long name"),
        pytest.param(with_outputs([""]), id="empty name"),
        pytest.param(with_outputs(["y", "y"]), id="same name"),
        pytest.param(with_outputs(["yyy"]).replace(b"yyy", b"y\xffy"), id="not UTF-8"),
        pytest.param(with_outputs(["y"], [1] * 33), id="many axes"),
        pytest.param(with_outputs(["y"], [2**40]), id="long axis"),
    ],
)
@guarded()
async def test_a_signature_beyond_the_limits_is_refused_for_good(model) -> None:
    """Any other kind of fault would make the node repeat the check without end."""
    config = SandboxConfig(idle=False, nice=0)
    async with open_executors(config) as executors:
        for sandbox in (executors.strangers, ModelReader(config, executors.strangers.report)):
            assert (await fault_of(sandbox.inspect(StoredBytes(model), LIMITS))).kind == "model"
