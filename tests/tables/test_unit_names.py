"""Names stored as runs, the file of bundles, and the encoder for many units."""

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs import bundle_from_arrays, units_from_files
from p2pfleet.tables.inputs.bundle_file import SUFFIX, read_bundles, write_bundles
from p2pfleet.tables.inputs.bundles import BundleEncoder
from p2pfleet.tables.inputs.unit_names import UnitNames

NAMES = ["a[0:2]", "a[2:4]", "a[4:5]", "b[4:6]", "a[02:4]", "a[4:2]", "000000", "000001", "7", ""]
SIGNATURE = ModelSignature(
    (TensorSpec("x", "float32", (None, None)), TensorSpec("é" * 40, "int64", ())), ()
)


@given(st.lists(st.sampled_from(NAMES) | st.text(max_size=8)))
def test_names_survive_being_stored(given):
    names = UnitNames.of(json.loads(json.dumps(UnitNames(given).stored())))
    assert list(names) == names[:] == list(UnitNames.of(given)) == given


def test_regular_names_are_stored_as_one_entry():
    names = UnitNames(f"scan[{start}:{min(start + 8, 803)}]" for start in range(0, 803, 8))
    assert names.stored() == [["scan", 0, 8, 100], "scan[800:803]"]
    assert UnitNames(f"{number:06d}" for number in range(500)).stored() == [[None, 0, 1, 500]]
    assert UnitNames.of([[None, 0, 1, 10**6]])[-1] == "999999"


@pytest.mark.parametrize("stored", ["a", [1], [["a", 0, 1, 0]], [["a", 0, 1, 10**6 + 1]]])
def test_damaged_names_are_refused(stored):
    with pytest.raises(ValueError, match=r"Expected|more than"):
        UnitNames.of(stored)


@pytest.mark.parametrize("columns", [0, 1, 31, 32, 8191, 8192])
def test_the_encoder_gives_the_canonical_bundle_whatever_came_before(columns):
    x = np.arange(2 * columns, dtype=np.float32).reshape(2, columns)
    encode = BundleEncoder(SIGNATURE)
    for array in (x, x + 1, np.asfortranarray(x), x.astype(">f4"), x.astype(np.float64), x.T, x):
        arrays = {"é" * 40: np.array(7), "x": array}
        assert encode(arrays) == bundle_from_arrays(arrays, SIGNATURE)


def test_the_encoder_refuses_bad_units_after_good_ones():
    encode, x = BundleEncoder(SIGNATURE), np.ones((2, 2), np.float32)
    good = {"x": x, "é" * 40: np.array(7)}
    encode(good)
    for bad in ({"x": x}, {**good, "z": x}, {**good, "x": np.ma.array(x)}, {"x": x, "z": x}):
        with pytest.raises(P2pfleetError):
            encode(bad)


def test_the_encoder_normalises_truth_values_every_time():
    encode = BundleEncoder(ModelSignature((TensorSpec("x", "bool", (1,)),), ()))
    assert encode({"x": np.array([True])}) == encode({"x": np.array([7], np.uint8).view(bool)})


def test_a_file_of_bundles_gives_numbered_units_unless_it_is_cut_short(tmp_path):
    path = tmp_path / f"inputs{SUFFIX}"
    write_bundles(path, [b"one", b"three"])
    assert list(units_from_files([path], SIGNATURE)) == [("000000", b"one"), ("000001", b"three")]
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(P2pfleetError, match="is damaged"):
        list(read_bundles(path))


def test_an_error_of_the_users_generator_is_not_taken_for_a_full_disk(tmp_path):
    def bundles():
        yield b"one"
        raise FileNotFoundError("scan7.png")

    with pytest.raises(FileNotFoundError, match="scan7"):
        write_bundles(tmp_path / f"inputs{SUFFIX}", bundles())
