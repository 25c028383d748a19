"""Reading safetensors and parquet files, also damaged ones, and all formats some rows at a time."""

from __future__ import annotations

import json
import random
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from pyarrow import parquet
from safetensors.numpy import save_file

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs import Split, arrays_from_bundle, units_from_files
from tests.tables.whole_file import read_input_file

F32 = np.float32
ROWS = np.arange(60, dtype=F32).reshape(20, 3)


def wants(**shapes: tuple[int | None, ...]) -> ModelSignature:
    """A model with these inputs, all of them float32."""
    return ModelSignature(
        tuple(TensorSpec(name, "float32", shape) for name, shape in shapes.items()), ()
    )


X = wants(x=(None, 3))


def save_parquet(path: Path, **options: Any) -> Callable[..., Path]:
    def save(**columns: Any) -> Path:
        parquet.write_table(pa.table(columns), path, **options)
        return path

    return save


def refusal(path: Path, signature: ModelSignature = X) -> str:
    with pytest.raises(P2pfleetError) as caught:
        read_input_file(path, signature)
    assert caught.value.message.count(path.name) == 1
    return str(caught.value)


# ---- all formats -----------------------------------------------------------------------------


def save_as(folder: Path, suffix: str, array: np.ndarray) -> Path:
    path = folder / f"in.{suffix}"
    match suffix:
        case "npy":
            np.save(path, array)
        case "npz":
            np.savez(path, x=array)
        case "safetensors":
            save_file({"x": array}, path)
        case "parquet":
            save_parquet(path, row_group_size=7)(x=list(array))
    return path


FORMATS = pytest.mark.parametrize("suffix", ["npy", "npz", "safetensors", "parquet"])


@FORMATS
def test_every_format_is_cut_into_the_same_units(tmp_path: Path, suffix: str) -> None:
    path = save_as(tmp_path, suffix, ROWS)

    units = list(units_from_files([path], X, Split(0, 8)))

    assert [name for name, _ in units] == ["in[0:8]", "in[8:16]", "in[16:20]"]
    arrays = [arrays_from_bundle(bundle, 2**20)["x"] for _, bundle in units]
    np.testing.assert_array_equal(np.concatenate(arrays), ROWS)
    np.testing.assert_array_equal(read_input_file(path, X)["x"], ROWS)


@FORMATS
def test_a_large_file_is_never_in_memory_as_a_whole(tmp_path: Path, suffix: str) -> None:
    large = np.zeros((2**14, 2**9), F32)  # 32 MiB
    path = save_as(tmp_path, suffix, large)
    del large
    tracemalloc.start()
    try:
        units = sum(1 for _ in units_from_files([path], wants(x=(None, 2**9)), Split(0, 2**8)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert units == 64
    assert peak < 12 * 2**20


# ---- safetensors -----------------------------------------------------------------------------


@given(
    st.sampled_from(sorted(ITEM_BYTES)).flatmap(
        lambda name: hnp.arrays(name, hnp.array_shapes(min_dims=0, max_dims=3, min_side=0))
    )
)
@settings(max_examples=40)
def test_what_safetensors_saves_is_read_back(
    tmp_path_factory: pytest.TempPathFactory, array: np.ndarray
) -> None:
    path = tmp_path_factory.mktemp("saved") / "x.safetensors"
    other = np.array([1, 2], np.int16)
    save_file({"a/b": array, "other": other}, path, {"made": "here"})
    specs = (TensorSpec("a/b", array.dtype.name, ()), TensorSpec("other", "int16", ()))

    read = read_input_file(path, ModelSignature(specs, ()))

    assert read["a/b"].dtype == array.dtype
    np.testing.assert_array_equal(read["a/b"], array)
    np.testing.assert_array_equal(read["other"], other)


def with_header(path: Path, header: Any, data: bytes = bytes(12)) -> Path:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)
    return path


def test_a_safetensors_file_that_lies_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "x.safetensors"
    good = {"dtype": "F32", "shape": [1, 3], "data_offsets": [0, 12]}
    assert read_input_file(with_header(path, {"x": good}), X)["x"].tolist() == [[0, 0, 0]]

    for changes, word in (
        ({"shape": [2**40, 2**40]}, "needs"),
        ({"shape": [-1, 3]}, "impossible shape"),
        ({"shape": [1] * 17}, "impossible shape"),
        ({"shape": "all"}, "header cannot be read"),
        ({"dtype": "BF16"}, "has the type BF16"),
        ({"data_offsets": [4, 12]}, "leave holes"),
        ({"data_offsets": [12, 0]}, "leave holes"),
        ({"data_offsets": [0, 2**50]}, "header declares"),
    ):
        assert word in refusal(with_header(path, {"x": {**good, **changes}})), changes
    assert "overlap" in refusal(with_header(path, {"x": good, "y": good}), wants(x=(), y=()))
    assert "'x' is missing" in refusal(with_header(path, {"y": good}))
    assert "header cannot be read" in refusal(with_header(path, b"{" * 1000))
    assert "header declares" in refusal(with_header(path, {"x": good}, bytes(11)))
    path.write_bytes((2**30).to_bytes(8, "little") + b"{" + bytes(100))
    assert "has a header of 1073741824 bytes" in refusal(path)


# ---- parquet ---------------------------------------------------------------------------------


def test_a_row_takes_the_shape_that_the_model_wants(tmp_path: Path) -> None:
    save = save_parquet(tmp_path / "x.parquet")
    images = np.arange(24, dtype=F32).reshape(4, 2, 3)
    flat = list(images.reshape(4, 6))
    fixed = pa.FixedSizeListArray.from_arrays(pa.array(images.reshape(-1)), 6)
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(images)
    nested = pa.array(images.tolist(), pa.list_(pa.list_(pa.float32())))
    for column in (flat, fixed, tensors, nested):
        path = save(x=column, label=["a", "b", "c", "d"])
        for shape in ((None, 2, 3), (None, 1, 6)):
            found = read_input_file(path, wants(x=shape))["x"]
            np.testing.assert_array_equal(found, images.reshape(4, *shape[1:]))  # type: ignore[arg-type]
    found = read_input_file(save(x=tensors), wants(x=(None, None, None)))["x"]
    np.testing.assert_array_equal(found, images)
    numbers = np.arange(4, dtype=F32)
    assert read_input_file(save(x=numbers), wants(x=(None,)))["x"].tolist() == [0, 1, 2, 3]
    assert read_input_file(save(x=numbers), wants(x=(None, 1)))["x"].shape == (4, 1)


def test_a_table_of_features_is_a_matrix(tmp_path: Path) -> None:
    save = save_parquet(tmp_path / "x.parquet")
    columns = {f"f.{number}": ROWS[:, number] for number in (0, 1, 2)}

    path = save(**columns, __index_level_0__=np.arange(20))

    np.testing.assert_array_equal(read_input_file(path, X)["x"], ROWS)
    np.testing.assert_array_equal(read_input_file(save(**columns, kind=["a"] * 20), X)["x"], ROWS)
    assert "--columns f.0,f.1,f.2" in refusal(save(**columns, age=np.arange(20)))


def test_columns_that_no_model_takes_are_refused(tmp_path: Path) -> None:
    save = save_parquet(tmp_path / "x.parquet")
    lists = pa.list_(pa.float32())
    for column, words in (
        (pa.array([[1, 2], [1, None]], lists), "row 2, column 'x': the value is missing"),
        (pa.array([None, [1, 2]], lists), "row 1, column 'x': the value is missing"),
        ([[1.0], [1.0, 2.0]], "rows of different lengths after row 1"),
        ([[[1.0], [1.0, 2.0]]], "row 1, column 'x': its lists are uneven"),
        (["a", "b"], "column 'x': 'a' is not a number"),
        ([{"a": 1}, {"a": 2}], "column 'x' has the type struct<a: int64>"),
        (pa.array([1, 2], pa.timestamp("s")), "column 'x' has the type timestamp"),
        (pa.array(["a", "b"]).dictionary_encode(), "column 'x': 'a' is not a number"),
        (pa.nulls(2), "column 'x': the value is missing"),
    ):
        assert words in refusal(save(x=column), wants(x=(None, None)))
    assert "has no rows" in refusal(save(x=pa.array([], pa.float32())))
    assert "no column for the model's input 'x'" in refusal(
        save(y=[1.0]), wants(x=(None,), y=(None,))
    )


def test_without_pyarrow_it_is_said_how_to_get_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = save_parquet(tmp_path / "x.parquet")(x=[1.0])
    monkeypatch.setitem(sys.modules, "pyarrow", None)

    assert "pip install pyarrow" in refusal(path)


@FORMATS
def test_a_damaged_file_is_refused_or_read_and_nothing_else(tmp_path: Path, suffix: str) -> None:
    path = save_as(tmp_path, suffix, ROWS)
    good = path.read_bytes()
    dice = random.Random(7)
    refused = 0
    for position in range(0, len(good), max(1, len(good) // 300)):
        data = bytearray(good)
        data[position] ^= dice.randrange(1, 256)
        path.write_bytes(data if position % 3 else good[:position])
        try:
            read_input_file(path, X, 2**20)
        except P2pfleetError:
            refused += 1

    assert refused > 50
