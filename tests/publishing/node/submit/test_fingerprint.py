"""Two requests are the same if model, inputs and terms are, wherever the files lie."""

from __future__ import annotations

import pytest

from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.publishing.node.submit.fingerprint import Fingerprint
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import terms_hash
from tests.support.requests import flat_request

MODEL = cid_of(b"model")
ASKED = flat_request("/a/model.onnx", ("/a/x.npz",), "job")


def mark(
    request: SubmitRequest = ASKED,
    model: Cid = MODEL,
    inputs: tuple[tuple[str, bytes], ...] = (("x", b"1"), ("y", b"2")),
) -> str:
    marks = Fingerprint()
    for name, bundle in inputs:
        marks.add(name, bundle)
    return marks.of(request, model)


def test_where_the_files_lie_does_not_matter() -> None:
    moved = flat_request("/b/m.onnx", ("/b/x.npz", "/b/y.npz"), "job", resume=True)
    assert mark(moved) == mark()


def test_every_other_difference_does() -> None:
    others = [
        mark(model=cid_of(b"another")),
        mark(inputs=(("x", b"1"),)),
        mark(inputs=(("y", b"2"), ("x", b"1"))),
        mark(inputs=(("x", b"1"), ("y", b"3"))),
        mark(inputs=(("x", b"1"), ("z", b"2"))),
        mark(inputs=(("x", b"1"), ("y\udcff", b"2"))),
        *(
            mark(ASKED.changed(**{name: value}))
            for name, value in (
                ("name", "other"), ("quorum", 3), ("memory_mb", 1024), ("private", True),
                ("purpose", "another"), ("split", "0:5"), ("expires_h", 25.0),
            )
        ),
    ]  # fmt: skip
    assert len({mark(), *others}) == 1 + len(others)


def test_the_default_is_a_tolerance_and_not_exact() -> None:
    tolerant, exact = (ASKED.changed(tolerance=value) for value in (True, False))
    assert mark() == mark(tolerant) != mark(exact)


@pytest.mark.parametrize(
    ("fields", "fingerprint", "terms"),
    [
        ({}, "145e905e5c80e852", "e8b5f59ed454a1eb"),
        (
            {"quorum": 3, "audit": 0.1, "memory_mb": 900, "columns": ["a", "b"], "header": 2,
             "split": "0:4", "own_cores": 2, "purpose": "x", "tolerance": False, "resume": True},
            "398dbdd24b258b67", "0f8a9886fd4ee4be",
        ),
        (
            {"confidence": 0.99, "max_wrong": 0.01, "batch": 4, "gpu": True, "private": True,
             "volunteers": ["a"], "expires_h": 3.0, "sheet": "s", "window_s": 9.0, "deadline": "6h",
             "budget": 7, "strict": True, "priority": "high", "weighted": True, "rows": "r"},
            "3fcd0096068046ae", "62174627adab3365",
        ),
    ],
)  # fmt: skip
def test_the_hashes_are_those_that_release_0_7_0_stored(fields, fingerprint, terms):
    request = SubmitRequest.from_flat({"name": "job", **fields})
    assert Fingerprint().of(request, bytes(34))[:16] == fingerprint
    assert terms_hash(request)[:16] == terms
