"""Weights on their way from side files into real children."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

import msgspec
import numpy as np
import onnxruntime as ort
import pytest
import trio
from onnx import helper, numpy_helper

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.job import Limits, RunOptions, WeightBlob
from p2pfleet.core.model.needs import WEIGHTS
from p2pfleet.models import reading, store_model, weights
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox import open_sandbox
from p2pfleet.sandbox import weights as shared
from p2pfleet.sandbox.selector import BACKENDS
from tests.support.models.weights import CONFIG, LIMITS, MIB, run
from tests.support.waiting import until
from tests.weights.models import chain, chained, model_of, with_side_file


def memfds():
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found += [link] * ("p2pfleet-weights" in str(link.readlink()))
    return found


def test_children_share_one_sealed_copy_that_counts_in_their_limit(store, tmp_path, monkeypatch):
    monkeypatch.setattr(weights, "MAX_WEIGHT_BLOB_BYTES", 10 * MIB)
    monkeypatch.setattr(shared, "LINGER_S", 0)
    model, options = store.model(chain(tmp_path, 4, 2048))
    x = np.arange(2048, dtype=np.float32)[None]
    tight = Limits(76 * MIB, 30_000, MIB)  # a private copy of one matrix would not fit

    async def main():
        async with open_sandbox(CONFIG, store.__getitem__) as sandbox:
            children = [await sandbox.load(model, tight, options) for _ in range(2)]
            for child in children:
                np.testing.assert_array_equal(await run(child, x0=x), chained(x, 4))
                assert 64 * MIB < child.peak_memory() < 76 * MIB
            (memfd,) = memfds()
            with memfd.open("r+b", buffering=0) as file, pytest.raises(PermissionError):
                file.write(b"x")
            with pytest.raises(ExecutionFault, match="larger than the memory limit"):
                await sandbox.load(model, Limits(64 * MIB, 30_000, MIB), options)
            for child in children:
                assert memfds()
                child.kill()
                await trio.sleep(0.01)
            with trio.fail_after(60):
                await until(lambda: not memfds())

    trio.run(main)


def test_a_blob_that_is_gone_or_shorter_than_listed_starts_no_child(store, tmp_path):
    model, options = store.model(chain(tmp_path, 2, 128))
    *first, last = options.weights
    longer = msgspec.structs.replace(options, weights=(*first, WeightBlob(last.sha256, 2**20)))

    async def main():
        async with open_sandbox(CONFIG, store.__getitem__) as sandbox:
            with pytest.raises(ExecutionFault, match="a blob of its weights has"):
                await sandbox.load(model, LIMITS, longer)
            del store[last.cid]
            with pytest.raises(KeyError):
                await sandbox.load(model, LIMITS, options)
            assert (sandbox.children, memfds()) == (0, [])

    trio.run(main)


def test_an_own_model_maps_the_stored_files_unless_they_are_damaged(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "MAX_FOLDED_BYTES", 0)
    monkeypatch.setattr(weights, "MAX_WEIGHT_BLOB_BYTES", 8 * MIB)
    monkeypatch.setattr(shared, "LINGER_S", 0)
    packs, x = FilePacks(tmp_path / "packs", 2**30), np.ones((1, 2048), np.float32)
    model, blobs, _ = store_model(chain(tmp_path, 1, 2048), packs.add)
    own, options = msgspec.structs.replace(CONFIG, weights_on_top=True), RunOptions(weights=blobs)

    async def main():
        async with open_sandbox(own, packs.read, packs.locate) as sandbox:
            child = await sandbox.load(model, LIMITS, options)
            np.testing.assert_array_equal(await run(child, x0=x), chained(x, 1))
            assert not memfds()
        (path := packs.locate(blobs[-1].cid)[0]).chmod(0o600)
        path.write_bytes(b"x" + path.read_bytes()[1:])
        async with open_sandbox(own, packs.read, packs.locate) as sandbox:
            with pytest.raises(P2pfleetError, match="damaged and has been deleted"):
                await sandbox.load(model, LIMITS, options)

    with closing(packs):
        trio.run(main)


def rewritten_by_optimisers():
    """Fusions change these weights, which they must not do in place."""
    random = np.random.default_rng(0)
    shapes = {"w": (1024, 4, 1, 1), "m": (1024, 1, 1), "g": (8, 1024)}
    shapes |= dict.fromkeys(("b", "scale", "shift", "mean", "variance"), (1024,))
    tensors = [
        numpy_helper.from_array(random.random(shape, np.float32) + 0.5, name)
        for name, shape in shapes.items()
    ]
    nodes = [
        helper.make_node("Conv", ["x", "w", "b"], ["c"]),
        helper.make_node("BatchNormalization", ["c", "scale", "shift", "mean", "variance"], ["n"]),
        helper.make_node("Mul", ["n", "m"], ["p"]),
        helper.make_node("Add", ["p", "m"], ["s"]),
        helper.make_node("Flatten", ["s"], ["f"]),
        helper.make_node("Transpose", ["g"], ["t"]),
        helper.make_node("MatMul", ["f", "t"], ["y"]),
    ]
    return model_of(nodes, {"x": [1, 4, 1, 1]}, {"y": [1, 8]}, tensors)


@pytest.mark.parametrize("opened", [one.open for one in BACKENDS if WEIGHTS in one.accepts])
def test_results_equal_plain_onnxruntime_on_the_side_file(store, tmp_path, opened):
    path = with_side_file(rewritten_by_optimisers(), tmp_path / "m.onnx")
    x = np.ones((1, 4, 1, 1), np.float32)
    (expected,) = ort.InferenceSession(path).run(None, {"x": x})

    async def main():
        async with opened(CONFIG, store.__getitem__) as sandbox:
            for full in (False, True):
                model, options = store.model(path, full_optimization=full)
                child = await sandbox.load(model, LIMITS, options)
                np.testing.assert_allclose(await run(child, x=x), expected, rtol=1e-4)

    trio.run(main)


def test_other_weights_make_another_model(store, tmp_path):
    path = chain(tmp_path, 2, 128)
    before, _ = store.model(path)
    with (tmp_path / "side.bin").open("r+b") as file:
        file.write(b"x")
    assert store.model(path)[0] != before
