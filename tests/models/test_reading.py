"""Normalising a model: side files are folded in, ZipMap is removed, nothing foreign is read."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models import protobuf, read_model
from p2pfleet.models.local_model import LocalModel
from p2pfleet.ports.sandbox import ExecutionFault
from tests.hostile.building import BOOL, branch, function, model, node, proto, value
from tests.support.models.weights import ONES, WEIGHTS, computed, external


def adding(folder: Path, location: str, **entries: object) -> Path:
    """Write a model that adds the four numbers at ``location`` to its input."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "model.onnx"
    path.write_bytes(model([node("Add", ["x", "w"], ["y"])], {"w": external(location, **entries)}))
    return path


def refusal(path: Path) -> str:
    with pytest.raises(P2pfleetError) as caught:
        read_model(path)
    return str(caught.value)


@pytest.mark.parametrize("one_file", [True, False])
def test_weights_that_onnx_saved_beside_the_model_are_folded_in(
    tmp_path: Path, one_file: bool
) -> None:
    whole = proto(
        [node("Add", ["x", "a"], ["s"]), node("Mul", ["s", "b"], ["y"])],
        {"a": WEIGHTS, "b": 2 * ONES},
    )
    expected, path = whole.SerializeToString(), tmp_path / "model.onnx"
    onnx.save(
        whole,
        path,
        save_as_external_data=True,
        all_tensors_to_one_file=one_file,
        location="model.onnx.data",
        size_threshold=0,
    )

    assert read_model(path) == (expected, ())
    assert path.read_bytes() != expected


def test_attributes_subgraphs_functions_and_sparse_tensors_are_folded(tmp_path: Path) -> None:
    (tmp_path / "w.bin").write_bytes(b"pad" + WEIGHTS.tobytes())
    stored = external("w.bin", offset=3)
    constant = node("Constant", [], ["c"], value=stored)
    inner = branch([node("Add", ["called", "w"], ["o"])])
    inner.initializer.append(stored)
    other = branch([node("Identity", ["x"], ["o"])])
    whole = proto(
        [
            node("Plus", ["x"], ["called"], domain="local"),
            node("If", ["which"], ["chosen"], then_branch=inner, else_branch=other),
            node("Add", ["chosen", "sparse"], ["y"]),
        ],
        inputs=[value("x"), value("which", BOOL, [])],
        functions=[function("Plus", [constant, node("Add", ["a", "c"], ["o"])])],
        imports={"local": 1},
    )
    whole.graph.sparse_initializer.append(
        helper.make_sparse_tensor(
            external("w.bin", "sparse", offset=3), numpy_helper.from_array(np.arange(4)), [4]
        )
    )
    (tmp_path / "model.onnx").write_bytes(whole.SerializeToString())

    assert computed(tmp_path / "model.onnx", which=np.array(True)) == [4, 7, 10, 13]


@pytest.mark.parametrize(
    "location",
    ["{secret}", "../secret", "sub/../../secret", "..\\secret", "link", "door/secret", ".token",
     "to_hidden", "a\0b", ""],
)  # fmt: skip
def test_a_file_that_is_not_the_models_own_is_not_read(tmp_path: Path, location: str) -> None:
    secret, folder = tmp_path / "secret", tmp_path / "model"
    path = adding(folder, location.format(secret=secret))
    for file in (secret, folder / ".token"):
        file.write_bytes(WEIGHTS.tobytes())
    (folder / "sub").mkdir()
    (folder / "link").symlink_to(secret)
    (folder / "door").symlink_to(tmp_path)
    (folder / "to_hidden").symlink_to(".token")

    assert "outside the model's folder" in refusal(path)


@pytest.mark.parametrize(
    "name",
    ["model.onnx.data", "model.onnx_data", "model.onnx_data_1", "renamed.onnx.data", "weights.pb",
     "w.bin", "onnx__MatMul_12", "layers.0.attn.key.weight", "lstm.h", "fc.bias", "tensors/w",
     "0b5c6b0e-6f2d-11ee-8c99-0242ac120002"],
)  # fmt: skip
@pytest.mark.parametrize("entries", [{}, {"length": 16}])
def test_weights_are_read_under_the_names_that_exporters_give(tmp_path, name, entries) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_bytes(WEIGHTS.tobytes())

    assert computed(adding(tmp_path, name, **entries)) == [2, 3, 4, 5]


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        *(
            (name, bytes(16), "is a document")
            for name in ("patients.csv", "model.XLSX", "rows.parquet", "identity.key", "a.tar.gz",
                         "mine.onnx", "model.safetensors", "scans/1.dcm")
        ),
        ("id_ed25519", "Zoë,made-up condition 4711\n".encode() * 400, "is a document"),
        ("weights", b"name,kg\n" + b"Ada Example,61\n" * 9, "is a document"),
        ("mine.onnx.data", bytes(16), "belongs to the model mine.onnx"),
        ("dump.bin", bytes(17), "holds more than the model's tensors"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)  # fmt: skip
@pytest.mark.parametrize("linked", [False, True])
def test_another_file_in_the_models_folder_is_not_read(tmp_path, name, content, why, linked):
    (tmp_path / "scans").mkdir()
    (tmp_path / "mine.onnx").touch()
    (tmp_path / name).write_bytes(content)
    (tmp_path / "model.onnx.data").symlink_to(name)
    location = "model.onnx.data" if linked else name

    assert f"{location!r}, which {why}" in refusal(adding(tmp_path, location, length=16))


def test_a_hard_link_does_not_make_a_file_the_models_own(tmp_path: Path) -> None:
    (tmp_path / "rows.xlsx").write_bytes(bytes(17))
    (tmp_path / "model.onnx.data").hardlink_to(tmp_path / "rows.xlsx")

    assert "holds more" in refusal(adding(tmp_path, "model.onnx.data", length=16))
    (tmp_path / "rows.xlsx").write_bytes(WEIGHTS.tobytes())
    assert computed(adding(tmp_path, "model.onnx.data", length=16)) == [2, 3, 4, 5]


def test_leaving_out_a_length_does_not_replace_knowing_it(tmp_path: Path) -> None:
    (tmp_path / "dump.bin").write_bytes(bytes(100))
    with pytest.raises(ExecutionFault, match="holds 100 bytes"):
        computed(adding(tmp_path, "dump.bin"))

    tensors = {"w": external("dump.bin", length=16), "unused": external("dump.bin", "unused")}
    (tmp_path / "model.onnx").write_bytes(model([node("Add", ["x", "w"], ["y"])], tensors))
    assert "holds more" in refusal(tmp_path / "model.onnx")


def test_any_file_of_the_same_hub_repository_is_read(tmp_path: Path) -> None:
    snapshot = tmp_path / "models--org--name" / "snapshots" / "c0ffee"
    path = adding(snapshot, "model.safetensors", length=16)
    (snapshot / "model.safetensors").write_bytes(WEIGHTS.tobytes() + b"more")

    assert computed(path) == [2, 3, 4, 5]


@pytest.mark.parametrize("store", ["models--org--name/blobs", "blobs/ab"])
def test_the_links_of_the_hubs_cache_are_followed_to_its_blobs_only(
    tmp_path: Path, store: str
) -> None:
    snapshot = tmp_path / "models--org--name" / "snapshots" / "c0ffee" / "onnx"
    snapshot.mkdir(parents=True)
    (snapshot / "model.onnx").symlink_to(adding(tmp_path / store, "w.bin"))
    for file in (tmp_path / store / "123", tmp_path / "token"):
        file.write_bytes(WEIGHTS.tobytes())

    (snapshot / "w.bin").symlink_to(tmp_path / store / "123")
    assert computed(snapshot / "model.onnx") == [2, 3, 4, 5]

    (tmp_path / store / "123").unlink()
    (tmp_path / store / "123").symlink_to(tmp_path / "token")
    assert "outside the model's folder" in refusal(snapshot / "model.onnx")


def test_a_side_file_that_is_missing_short_or_no_file_is_named(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "w.bin").write_bytes(bytes(10))

    assert "'gone', which cannot be read" in refusal(adding(tmp_path, "gone"))
    assert "'loop', which cannot be read" in refusal(adding(tmp_path, "loop"))
    assert "not a regular file" in refusal(adding(tmp_path, "pipe"))
    assert "not a regular file" in refusal(tmp_path / "pipe")
    assert "10 bytes where the model needs 16" in refusal(adding(tmp_path, "w.bin", length=16))
    assert "invalid offset, '-1'" in refusal(adding(tmp_path, "w.bin", offset=-1))


def test_more_than_2_gib_is_refused_before_it_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("p2pfleet.models.reading.copy_range")
    with (tmp_path / "w.bin").open("wb") as sparse:
        sparse.truncate(2**30)
    path = tmp_path / "model.onnx"
    path.write_bytes(model([], {name: external("w.bin", name) for name in "abc"}))

    assert "is 3.0 GiB; the limit for an ONNX file is 2 GiB" in refusal(path)


def test_a_git_lfs_pointer_is_recognised(tmp_path: Path) -> None:
    path = tmp_path / "model.onnx"
    path.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n")

    assert "git lfs pull" in refusal(path)


def test_a_model_that_needs_no_change_keeps_its_bytes_and_needs_no_package(tmp_path: Path) -> None:
    plain = proto([node("Neg", ["x"], ["y"])], {"w": np.frombuffer(b'"\x06ZipMap', np.uint8)})
    plain.metadata_props.add(key="location", value="Berlin")
    path = tmp_path / "model.onnx"
    path.write_bytes(plain.SerializeToString())
    script = (
        "import sys, pathlib; sys.modules.update(onnx=None, huggingface_hub=None)\n"
        "from p2pfleet.models import read_model, resolve_model\n"
        "path = resolve_model(sys.argv[1]).onnx\n"
        "assert read_model(path) == (path.read_bytes(), ())"
    )

    subprocess.run([sys.executable, "-c", script, path], check=True)


def test_deep_or_endless_messages_are_left_to_the_sandbox(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wrapped(number: int, content: bytes) -> bytes:
        head = protobuf.nested(number, content)[0]
        assert isinstance(head, bytes)
        return head + content

    monkeypatch.setattr(protobuf, "MAX_FIELDS", 10_000)
    deep = shallow = wrapped(5, external("gone").SerializeToString())
    for _ in range(1000):
        deep = wrapped(1, wrapped(5, wrapped(6, deep)))
    path = tmp_path / "model.onnx"
    for graph in (deep, b"\x0a\x00" * 10_000 + shallow):
        path.write_bytes(wrapped(7, graph))
        assert read_model(path) == (path.read_bytes(), ())


@settings(max_examples=100)
@given(st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), min_size=1, max_size=4))
def test_a_damaged_model_raises_nothing_but_a_user_error(
    tmp_path_factory: pytest.TempPathFactory, changes: list[tuple[int, int]]
) -> None:
    folder = tmp_path_factory.getbasetemp()
    (folder / "w.bin").write_bytes(WEIGHTS.tobytes())
    nodes = [
        node("LinearClassifier", ["x"], ["y", "p"], classlabels_strings=["a", "b"]),
        node("ZipMap", ["p"], ["z"], classlabels_int64s=[0, 1]),
    ]
    data = bytearray(model(nodes, {"w": external("w.bin")}, outputs=[value("y"), value("z")]))
    for at, byte in changes:
        data[at % len(data)] = byte
    (folder / "damaged.onnx").write_bytes(data)

    try:
        normalised, notes = read_model(folder / "damaged.onnx")
    except P2pfleetError:
        return
    assert notes or normalised == data or b"w.bin" not in normalised


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("classes", [(30, -1, 7), ("setosa", "versicolor", "größer")])
@pytest.mark.parametrize("kind", ["linear", "forest", "svm"])
def test_a_scikit_learn_classifier_gives_its_labels_and_probabilities(
    tmp_path: Path, kind: str, classes: tuple[Any, ...]
) -> None:
    from skl2onnx import to_onnx
    from sklearn.datasets import load_iris
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.linear_model import LogisticRegression
    from sklearn.svm import SVC

    rows, targets = load_iris(return_X_y=True)
    rows = rows.astype(np.float32)
    estimator = {
        "linear": LogisticRegression(),
        "forest": RandomForestClassifier(3, random_state=0),
        "svm": SVC(probability=True, random_state=0),
    }[kind].fit(rows, np.array(classes)[targets])
    path = tmp_path / "model.onnx"
    onnx.save(to_onnx(estimator, rows[:1], target_opset={"": 18, "ai.onnx.ml": 3}), path)

    data, notes = read_model(path)
    labels, probabilities = LocalModel(data).run({"X": rows}).values()

    if isinstance(classes[0], str):
        labels = estimator.classes_[labels]
        assert "0 = 'größer', 1 = 'setosa', 2 = 'versicolor'" in notes[0]
    assert ", ".join(map(repr, sorted(classes))) in notes[-1]
    assert list(labels) == list(estimator.predict(rows))
    assert np.allclose(probabilities, estimator.predict_proba(rows), atol=1e-4)


def test_text_labels_that_the_graph_computes_with_are_refused_with_the_remedy(
    tmp_path: Path,
) -> None:
    nodes = [
        node("LinearClassifier", ["x"], ["l", "p"], domain="ai.onnx.ml", classlabels_strings=["7"]),
        node("Cast", ["l"], ["y"], to=TensorProto.FLOAT),
    ]
    (tmp_path / "model.onnx").write_bytes(model(nodes, imports={"ai.onnx.ml": 1}))

    with pytest.raises(ExecutionFault, match=r"numeric inputs, outputs and class labels\.$"):
        computed(tmp_path / "model.onnx")
