"""The outputs of many units in one file."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from pyarrow import parquet
from safetensors.numpy import load_file

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.publishing.records.output_names import FORMATS
from p2pfleet.tables.outputs import result_rows, table_writers
from p2pfleet.tables.outputs.joined import write_joined
from tests.tables.whole_file import read_input_file

Arrays = dict[str, np.ndarray]

BINARY = ("npz", "parquet", "safetensors")
FORMS = pytest.mark.parametrize("form", BINARY)


def write(path: Path, units: dict[int, Arrays], stack: bool = False) -> Path:
    assert write_joined(path, path.suffix[1:], units.items(), stack).items == len(units)
    assert [file.name for file in path.parent.iterdir()] == [path.name]
    return path


def read(path: Path) -> Arrays:
    """As other programs read it."""
    match path.suffix:
        case ".npz":
            with np.load(path) as archive:
                return dict(archive)
        case ".safetensors":
            return load_file(path)
        case _:
            table = parquet.read_table(path)
            table = table.filter(table["error"].is_null())
            found = {name: table[name].combine_chunks() for name in table.column_names}
            return {
                name: column.to_numpy_ndarray()
                if hasattr(column, "to_numpy_ndarray")
                else np.array(column.to_pylist())
                for name, column in found.items()
            }


def refusal(path: Path, units: dict[int, Arrays], stack: bool = False) -> str:
    with pytest.raises(P2pfleetError) as caught:
        write(path, units, stack)
    assert list(path.parent.iterdir()) == []
    return str(caught.value)


@FORMS
def test_outputs_are_joined_in_the_order_of_the_units(tmp_path: Path, form: str) -> None:
    labels = np.arange(7, dtype=np.int64)
    scores = np.arange(42, dtype=np.float32).reshape(7, 2, 3)
    parts = {0: slice(0, 3), 2: slice(3, 6), 5: slice(6, 7)}
    units = {unit: {"label": labels[part], "a/b": scores[part]} for unit, part in parts.items()}

    found = read(write(tmp_path / f"out.{form}", units))

    np.testing.assert_array_equal(found["label"], labels)
    np.testing.assert_array_equal(found["a/b"], scores)
    for name in ["unit"] if form == "parquet" else ["label.unit", "a/b.unit"]:
        assert found[name].tolist() == [0, 0, 0, 2, 2, 2, 5]


@FORMS
def test_stacked_outputs_have_a_row_a_unit(tmp_path: Path, form: str) -> None:
    units = {
        unit: {"loss": np.array(unit, np.float32), "g": np.full((2, 2), unit, np.float32)}
        for unit in range(3)
    }

    found = read(write(tmp_path / f"out.{form}", units, stack=True))

    assert found["loss"].tolist() == [0, 1, 2]
    assert found["g"].shape == (3, 2, 2)
    assert found["g"][:, 1, 1].tolist() == [0, 1, 2]


@given(
    st.sampled_from(sorted(ITEM_BYTES)).flatmap(
        lambda name: hnp.arrays(name, hnp.array_shapes(min_dims=1, max_dims=4, max_side=4))
    ),
    st.sampled_from(BINARY),
)
@settings(max_examples=30)
def test_what_is_written_can_be_the_input_of_the_next_job(
    tmp_path_factory: pytest.TempPathFactory, array: np.ndarray, form: str
) -> None:
    path = tmp_path_factory.mktemp("joined") / f"out.{form}"
    write(path, {0: {"y": array}})
    specs = [TensorSpec("y", array.dtype.name, (None,) * array.ndim)]
    if form != "parquet":
        specs.append(TensorSpec("y.unit", "int64", (None,)))

    found = read_input_file(path, ModelSignature(tuple(specs), ()))

    assert found["y"].dtype == array.dtype
    np.testing.assert_array_equal(found["y"], array)


def test_equal_results_make_equal_files(tmp_path: Path) -> None:
    units: dict[int, Arrays] = {0: {"y": np.arange(3)}}
    for form in FORMATS:
        (tmp_path / form).mkdir()
        path = tmp_path / form / f"out.{form}"
        first = write(path, units).read_bytes()
        assert write(path, units).read_bytes() == first


def test_a_large_table_has_several_row_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_rows, "_BATCH_BYTES", 80)
    monkeypatch.setattr(table_writers, "_GROUP_BYTES", 160)
    path = write(tmp_path / "out.parquet", {unit: {"y": np.arange(7)} for unit in range(10)})

    assert parquet.ParquetFile(path).metadata.num_row_groups == 7
    assert read(path)["y"].tolist() == list(range(7)) * 10


def test_what_is_no_result_of_one_model_is_refused(tmp_path: Path) -> None:
    npz = tmp_path / "out.npz"
    assert "nothing to write" in refusal(npz, {})
    assert "int64 in unit 1" in refusal(npz, {0: {"y": np.zeros(1)}, 1: {"y": np.arange(1)}})
    assert "other names" in refusal(npz, {0: {"y": np.zeros(1)}, 1: {"z": np.zeros(1)}})


@FORMS
def test_a_squeezed_last_unit_is_one_row(tmp_path: Path, form: str) -> None:
    units: dict[int, Arrays] = {0: {"y": np.zeros((2, 3))}, 1: {"y": np.ones(3)}}
    assert read(write(tmp_path / f"out.{form}", units))["y"][:, 0].tolist() == [0, 0, 1]


@FORMS
def test_rows_may_be_empty(tmp_path: Path, form: str) -> None:
    assert read(write(tmp_path / f"out.{form}", {0: {"y": np.zeros((2, 0))}}))["y"].shape == (2, 0)


def test_a_place_that_cannot_be_written_is_told(tmp_path: Path) -> None:
    (tmp_path / "gone").touch()
    with pytest.raises(P2pfleetError, match="cannot be written: File exists"):
        write(tmp_path / "gone" / "out.npz", {0: {"y": np.zeros(1)}})
