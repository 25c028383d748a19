"""A task neither copies its model's weights, nor writes a model that the store has."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
from pyarrow import parquet

from p2pfleet.adapters.store.blob_files import link_equal
from p2pfleet.adapters.store.packs import FilePacks
from p2pfleet.core.model.ids import sha256
from p2pfleet.local import cache
from p2pfleet.models import skeleton
from p2pfleet.models.protobuf import text
from p2pfleet.publishing.command import task_request
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.row_keys import ModelKey, Reuse
from p2pfleet.tasks.task import prepare_task
from tests.compat.released import command
from tests.support.models.weights import large_text_model
from tests.tasks.tiny import TABLE, tokens_of, unit


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (path,) = large_text_model(tmp_path / "m").rglob("*.onnx")
    return path


@pytest.mark.parametrize("second_graph", [False, True])
def test_the_model_has_the_bytes_that_onnx_would_write(
    model, tmp_path_factory, monkeypatch, second_graph
) -> None:
    """Other bytes would keep a task from resuming a job, and from reusing its rows."""
    loaded = onnx.load(model)
    for name, size in (("large", 5000), ("equal", 5000), ("small", 3)):
        loaded.graph.initializer.append(onnx.numpy_helper.from_array(np.arange(size), name))
        loaded.graph.initializer[-1].doc_string = "follows the data"
    model.write_bytes(loaded.SerializeToString() + (text(7, b"") if second_graph else b""))
    parsed, parse = [], onnx.load_from_string
    monkeypatch.setattr(onnx, "load_from_string", lambda one: parsed.append(len(one)) or parse(one))

    def written() -> bytes:
        files = prepare_task(Embed(), model.parent, ["red"], tmp_path_factory.mktemp("task"))
        return sha256(files.model.read_bytes())

    spliced = written()
    assert second_graph or max(parsed) < 10_000
    monkeypatch.setattr(skeleton, "_MIN_TENSOR_BYTES", 2**31)
    assert spliced == written()


@pytest.mark.parametrize("separate", [False, True])
def test_the_key_of_the_rows_covers_all_files_of_the_model(model, tmp_path, separate) -> None:
    if separate:
        loaded = onnx.load(model)
        onnx.helper.set_model_props(loaded, {"p2pfleet.separate_weights": "1"})
        loaded.graph.initializer.append(onnx.numpy_helper.from_array(np.zeros(2**22), "more"))
        onnx.save(loaded, model, save_as_external_data=True, location="side")
    keys = []

    def plan(name, key, rows, mark) -> Reuse:
        keys.append(key.digest)
        return Reuse()

    files = prepare_task(Embed(), model.parent, ["red"], tmp_path, plan=plan)
    assert (tmp_path / "weights").exists() == separate
    assert keys == [ModelKey(files.model).digest]


@pytest.mark.parametrize("stored", [b"abcd", b"abcx", b"abc", b"abcde", b"", None])
def test_only_an_intact_blob_is_linked(tmp_path, stored) -> None:
    packs, link = FilePacks(tmp_path / "packs", 2**20), tmp_path / "link"
    blob, _, _ = packs.locate(packs.add(b"abcd"))
    packs.close()
    blob.unlink()
    if stored is not None:
        blob.write_bytes(stored)
    linked = link_equal(tmp_path / "packs", sha256(b"abcd"), [b"a", memoryview(b"bcd")], link)
    assert linked == link.exists() == (stored == b"abcd")


@pytest.mark.e2e
def test_a_local_task_writes_its_model_only_if_the_stored_one_differs(
    model, tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("rows.txt").write_text("red\n")
    links, mean = [], tokens_of("red").mean(0)

    def prepare(*given, **named):
        files = prepare_task(*given, **named)
        links.append(files.model.stat().st_nlink)
        return files

    def is_written(expected, *options: str) -> bool:
        output = f"{len(links)}.parquet"
        command("embed", "m", "rows.txt", "--local", "--output", output, *options)
        (found,) = parquet.read_table(output)["embedding"].to_pylist()
        np.testing.assert_allclose(found, expected, atol=1e-6)
        return links[-1] == 1

    def negate(file: Path) -> None:
        data = file.read_bytes()
        assert TABLE.tobytes() in data
        file.write_bytes(data.replace(TABLE.tobytes(), (-TABLE).tobytes()))

    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(task_request, "prepare_task", prepare)
    assert is_written(unit(mean))
    assert not is_written(unit(mean), "--anew")
    with monkeypatch.context() as without_links:
        without_links.setattr(Path, "hardlink_to", refuse)
        assert is_written(unit(mean))
    (blob,) = (one for one in cache.homes()[0].rglob("*") if one.stat().st_size > 5_000_000)
    negate(blob)
    assert is_written(unit(mean), "--anew")
    assert is_written(mean, "--no-normalize")
    negate(model)
    assert is_written(-unit(mean))
