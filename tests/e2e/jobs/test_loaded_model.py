"""An offline node keeps its last model loaded, and notices every change of the model's files."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import numpy as np
import onnx
import pytest

from p2pfleet import Client
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.nodes import set_up_alone
from p2pfleet.models import reading
from p2pfleet.runtime.executor import executor
from p2pfleet.sandbox.pool import SandboxPool
from tests.generation import tiny_model
from tests.support.models.weights import large_text_model
from tests.support.waiting import wait_until
from tests.tasks.tiny import TABLE, pair_model, text_model, tokens_of, unit

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:.*has no modules.json")]


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    found = LocalNetwork(tmp_path_factory.mktemp("offline"), print)
    set_up_alone(found)
    return found


@pytest.fixture(scope="module")
def client(network):
    with Client(data_dir=network.folder(0), own_cores=1, resume=False) as found:
        yield found


@pytest.fixture
def children(monkeypatch):
    """The children that the test has started. Only an offline node now keeps idle ones."""
    started, start = [], SandboxPool._start

    async def record(*arguments):
        job, child = await start(*arguments)
        started.append(job)
        return job, child

    monkeypatch.setattr(SandboxPool, "_start", record)
    monkeypatch.setattr(executor, "KEEP_WARM_S", 0)
    return started


def hashed_sizes(monkeypatch) -> list[int]:
    """Record the size of all that is hashed from now on."""
    sizes, real = [], hashlib.sha256

    class Counting:
        def __init__(self, data=b""):
            self._hash = real()
            self.digest, self.hexdigest = self._hash.digest, self._hash.hexdigest
            self.update(data)

        def update(self, data):
            sizes.append(len(data))
            self._hash.update(data)

    monkeypatch.setattr(hashlib, "sha256", Counting)
    monkeypatch.setattr(hashlib, "file_digest", lambda file, _: Counting(file.read()))
    return sizes


def with_side_file(folder: Path, monkeypatch) -> Path:
    """Give a model 4 MB of weights that travel beside it."""
    model = onnx.load(folder / "model.onnx")
    onnx.helper.set_model_props(model, {"p2pfleet.separate_weights": "1"})
    model.graph.initializer.append(onnx.numpy_helper.from_array(np.zeros(2**19), "more"))
    onnx.save(model, folder / "model.onnx", save_as_external_data=True, location="side")
    monkeypatch.setattr(reading, "MAX_FOLDED_DECODER_BYTES", 0)
    return folder


def rewrite(file: Path, old: bytes, new: bytes) -> None:
    """Change a file, but neither its inode, its size nor its modification time."""
    before, data = file.stat(), file.read_bytes()
    assert old in data
    assert len(old) == len(new)
    file.write_bytes(data.replace(old, new))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("task", ["embed", "classify", "rerank", "generate"])
def test_a_further_call_neither_loads_nor_hashes_the_model(
    client, children, tmp_path, monkeypatch, task
) -> None:
    model = {
        "embed": lambda: large_text_model(tmp_path),
        "classify": lambda: with_side_file(text_model(tmp_path, pooled="logits"), monkeypatch),
        "rerank": lambda: with_side_file(pair_model(tmp_path, ["score"]), monkeypatch),
        "generate": lambda: with_side_file(tiny_model.write_model(tmp_path), monkeypatch),
    }[task]()
    sizes, options = hashed_sizes(monkeypatch), {"max_tokens": 8}

    def cost(text: str) -> tuple[int, int]:
        del children[:], sizes[:]
        rows = [("cat", text) if task == "rerank" else text]
        getattr(client, task)(model, rows, resume=True, **options)
        return len(children), sum(sizes) // 2**20

    assert all(cost("red"))
    assert cost("blue green dog") == cost("green") == (0, 0)


def test_a_loaded_decoder_follows_the_options_of_each_call(client, children, tmp_path) -> None:
    model = tiny_model.write_model(tmp_path, ends=())

    def answer(**options) -> str:
        return client.generate(model, ["Hello"], **options)[0].text

    answer(max_tokens=2)
    children.clear()
    first, second = (answer(max_tokens=9, temperature=2, seed=seed) for seed in (1, 2))
    greedy = tiny_model.tokenizer().decode(tiny_model.expected(model, "Hello", 9))
    assert answer(max_tokens=9) == greedy != first != second
    assert not children
    assert answer(max_tokens=9, temperature=2, seed=2, cpu_s=100) == second
    assert children, "a given limit needs a child with that limit"


@pytest.mark.parametrize("file", ["model.onnx", "side"])
def test_changed_files_and_options_give_new_results(
    client, network, children, tmp_path, monkeypatch, file
) -> None:
    model, red, cat = large_text_model(tmp_path), tokens_of("red"), tokens_of("cat")
    if file == "side":
        with_side_file(model, monkeypatch)

    def check(expected, **options) -> None:
        (found,) = client.embed(model, ["red"], resume=True, **options)
        np.testing.assert_allclose(found, expected, atol=1e-6)

    check(unit(red.mean(0)))
    rewrite(model / file, TABLE.tobytes(), (-TABLE).tobytes())
    check(-unit(red.mean(0)))
    words = b'"%b": 5, "green": 6, "blue": 7, "%b": 8'
    rewrite(model / "tokenizer.json", words % (b"red", b"cat"), words % (b"cat", b"red"))
    check(-unit(cat.mean(0)))
    check(-cat.mean(0), normalize=False)
    assert sum(child.peak_memory() is not None for child in children) == 1
    assert len(list(network.folder(0).glob("client/*/model.onnx"))) == 1


def test_a_changed_decoder_gives_new_answers(client, tmp_path) -> None:
    model, answers = tiny_model.write_model(tmp_path), []
    tensors = onnx.load(model / "model.onnx").graph.initializer
    last = [one for one in map(onnx.numpy_helper.to_array, tensors) if one.ndim == 2][-1]
    for weights in (last, -last):
        rewrite(model / "model.onnx", last.tobytes(), weights.tobytes())
        answers.append(client.generate(model, ["Hi"], max_tokens=5, resume=True)[0].text)
        assert answers[-1] == tiny_model.tokenizer().decode(tiny_model.expected(model, "Hi", 5))
    assert answers[0] != answers[1]


def test_a_killed_child_and_a_deleted_blob_are_replaced(client, network, children, tmp_path):
    model = text_model(tmp_path, opset=15)
    expected = client.embed(model, ["dog"])
    children[-1]._child.kill()
    wait_until("the child has ended", lambda: children[-1].peak_memory() is None)
    (written,) = network.folder(0).glob("client/*/model.onnx")
    blobs = network.folder(0).glob("packs/blobs/*/*/*")
    (blob,) = (one for one in blobs if one.read_bytes() == written.read_bytes())
    blob.unlink()
    assert np.array_equal(client.embed(model, ["dog"]), expected)
