"""Two requests are the same if model, inputs and terms are, wherever the files lie."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.publisher.submit.fingerprint import Fingerprint
from p2pfleet.publisher.submit.legacy import fingerprints
from p2pfleet.publisher.submit.submission import SubmitRequest

MODEL = cid_of(b"model")
ASKED = SubmitRequest("/a/model.onnx", ("/a/x.npz",), "job")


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
    moved = SubmitRequest("/b/m.onnx", ("/b/x.npz", "/b/y.npz"), "job", resume=True)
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
            mark(msgspec.structs.replace(ASKED, **{name: value}))
            for name, value in (
                ("name", "other"), ("quorum", 3), ("memory_mb", 1024), ("private", True),
                ("purpose", "another"), ("split", "0:5"), ("expires_h", 25.0),
            )
        ),
    ]  # fmt: skip
    assert len({mark(), *others}) == 1 + len(others)


def test_the_default_is_a_tolerance_and_not_exact() -> None:
    tolerant, exact = (msgspec.structs.replace(ASKED, tolerance=value) for value in (True, False))
    assert mark() == mark(tolerant) != mark(exact)


def test_legacy_fingerprints_are_those_that_the_first_release_stored() -> None:
    exact = "4795592f1d3113f044d5267fbfb6b13e5328c66edcd35b0cd1adf941de5f914b"
    tolerant = "9ad4b45b5695af7418b1b818921a302468debcc8ba7941d275b6daa4d44c8061"
    for tolerance, stored in ((None, exact), (False, exact), (True, tolerant)):
        request = msgspec.structs.replace(ASKED, tolerance=tolerance)
        assert fingerprints(Fingerprint(), request, MODEL)[1] == stored
        assert Fingerprint().of(request, MODEL) not in (exact, tolerant)
