"""Limits are derived from measured needs, and the trial picks the units that need most."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.publisher.submit.items import Sample, Samples
from p2pfleet.publisher.submit.limits import (
    CPU,
    LEASE,
    MEMORY,
    MIB,
    OUTPUT,
    Resource,
    Usage,
    fitted,
)
from p2pfleet.publisher.submit.submission import SubmitRequest
from tests.sandbox.models import bundle


@pytest.mark.parametrize(
    ("resource", "need", "limit"),
    [
        (MEMORY, 3, 512), (MEMORY, 409, 512), (MEMORY, 410, 768), (MEMORY, 1_200, 1_536),
        (MEMORY, 2_000, 2_048), (MEMORY, 2_049, 3_072),
        (CPU, 0, 60), (CPU, 15, 60), (CPU, 16, 120), (CPU, 2_000, 3_600),
        (OUTPUT, 1, 64), (OUTPUT, 70, 128), (OUTPUT, 4_000, 4_096),
        (LEASE, 1, 30), (LEASE, 50, 180),
    ],
)  # fmt: skip
def test_a_limit_has_a_margin_a_floor_and_a_plain_value(
    resource: Resource, need: int, limit: int
) -> None:
    assert resource.fit(need * resource.scale) == limit


def test_given_limits_stay_and_open_ones_are_fitted() -> None:
    asked = SubmitRequest("m.onnx", (), "job", cpu_s=100.0)
    request = fitted(asked, Usage(1_310 * MIB, 40_000, 10))
    limits = (request.memory_mb, request.cpu_s, request.output_mb, request.lease_s)
    assert limits == (2_048, 100.0, 64, 120)


def chosen(*shapes: tuple[int, int], leading: int = 1) -> list[int]:
    samples = Samples(leading)
    for number, shape in enumerate(shapes):
        samples.add(Sample(number, "unit", bundle(ids=np.zeros(shape, np.int64))))
    return [sample.number for sample in samples.chosen()]


def test_the_first_the_largest_and_the_longest_unit_are_tried() -> None:
    assert chosen((8, 8), (8, 8), (3, 8)) == [0]
    assert chosen((8, 8), (64, 16), (2, 512), (65, 16), (9, 9)) == [0, 2, 3]
    assert chosen((8, 8), (8, 8), (8, 8), leading=2) == [0, 1]
