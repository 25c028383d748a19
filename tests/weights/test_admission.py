"""Hostile references to a job's weights. ``protocol/vectors/weights.json`` has more spellings."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import helper, numpy_helper

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.sandbox.inside.admission import Refusal, admit
from tests.weights.models import external, model_of

NEGATE = [helper.make_node("Neg", ["w"], ["y"])]
INLINE = numpy_helper.from_array(np.zeros(1024, np.float32), "w")


def tensor(location="weights", offset=0, length=4096, floats=1024, more=(), **fields):
    place = ("location", location), ("offset", offset), ("length", length)
    found = external("w", [floats], *place, *more)
    for name, value in fields.items():
        setattr(found, name, value)
    return found


def model(*tensors, nodes=NEGATE, **more):
    return model_of(nodes, {}, {"y": None}, list(tensors), **more)


def constant(value):
    return [helper.make_node("Constant", [], ["w"], value=value), *NEGATE]


def sparse(values):
    indices = numpy_helper.from_array(np.arange(1024), "i")
    return {"sparse_initializer": [helper.make_sparse_tensor(values, indices, [1024])]}


def in_branch():
    branch = model(tensor()).graph
    choice = helper.make_node("If", ["c"], ["y"], then_branch=branch, else_branch=branch)
    return model(numpy_helper.from_array(np.array(True), "c"), nodes=[choice])


BOUNDS, ONE_FILE, SHAPES = "weights in bounds", "one file", "sound shapes"
HOSTILE = {
    "a path": (BOUNDS, model(tensor("../side.bin"))),
    "an address": (BOUNDS, model(tensor("*/_ORT_MEM_ADDR_/*", 4096))),
    "a second location": (BOUNDS, model(tensor(more=[("location", "side.bin")]))),
    "packed weights elsewhere": (BOUNDS, model(tensor(more=[("prepacked_0", "k|99999;64;0")]))),
    "past the end": (BOUNDS, model(tensor(offset=4160))),
    "an offset that wraps": (BOUNDS, model(tensor(offset=2**64 - 64))),
    "a negative offset": (BOUNDS, model(tensor(offset=-64))),
    "unaligned": (BOUNDS, model(tensor(offset=2))),
    "small enough to be a shape": (BOUNDS, model(tensor(length=8, floats=2))),
    "not marked as external": (BOUNDS, model(tensor(data_location=0))),
    "a name twice": (BOUNDS, model(tensor(), tensor(offset=64))),
    "the name of a Constant": (BOUNDS, model(tensor(), nodes=constant(INLINE))),
    "the name of a sparse tensor": (BOUNDS, model(tensor(), **sparse(INLINE))),
    "a shape beyond its range": (SHAPES, model(tensor(floats=2**20))),
    "data of its own too": (SHAPES, model(tensor(raw_data=bytes(4096)))),
    "in an attribute": (ONE_FILE, model(nodes=constant(tensor()))),
    "in a sparse tensor": (ONE_FILE, model(**sparse(tensor()))),
    "in a subgraph": (ONE_FILE, in_branch()),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_reference_is_refused(name):
    rule, hostile = HOSTILE[name]
    with pytest.raises(Refusal) as refusal:
        admit(hostile.SerializeToString(), contrib_ops=None, weights_bytes=8192)
    assert refusal.value.rule == rule


def test_the_last_range_is_admitted_but_only_in_a_job_with_weights():
    good = model(tensor(offset=4096)).SerializeToString()
    admit(good, contrib_ops=None, weights_bytes=8192)
    with pytest.raises(Refusal, match=ONE_FILE):
        admit(good, contrib_ops=None)


@pytest.mark.parametrize("location", ["../secret", "{}/secret", ".hidden", "link", "short"])
def test_the_publisher_stores_nothing_from_a_file_that_is_not_the_models(store, tmp_path, location):
    folder = tmp_path / "model"
    folder.mkdir()
    for file in (tmp_path / "secret", folder / ".hidden"):
        file.write_bytes(bytes(4096))
    (folder / "link").symlink_to(tmp_path / "secret")
    (folder / "short").write_bytes(bytes(4095))
    (folder / "m.onnx").write_bytes(model(tensor(location.format(tmp_path))).SerializeToString())
    with pytest.raises(P2pfleetError, match=r"outside the model's folder|has 4,095 bytes"):
        store.model(folder / "m.onnx")
    assert not store
