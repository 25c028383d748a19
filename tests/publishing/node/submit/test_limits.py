"""Limits are derived from measured needs, and the trial picks the units that need most."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE, FittingBench
from p2pfleet.publishing.node.submit.items import Items, Sample, Samples
from p2pfleet.publishing.node.submit.limits import (
    CPU,
    LEASE,
    MEMORY,
    MIB,
    OUTPUT,
    Resource,
    Usage,
    fitted,
    shortfall,
)
from p2pfleet.publishing.node.submit.submission import SubmitRequest
from p2pfleet.publishing.node.submit.trial import explained
from tests.sandbox.models import bundle
from tests.support.requests import flat_request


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
    asked = flat_request("m.onnx", (), "job", cpu_s=100.0)
    request = fitted(asked, Usage(1_310 * MIB, 40_000, 10))
    limits = (
        request.limits.memory_mb,
        request.limits.cpu_s,
        request.limits.output_mb,
        request.limits.lease_s,
    )
    assert limits == (2_048, 100.0, 64, 120)


def bench_for(request: SubmitRequest, file_mb: int = 1) -> FittingBench:
    model = Mock(size=file_mb * MIB, decodes=False, packed_bytes=lambda _: 0)
    return FittingBench(model, request, None, DEFAULT_NODE)


@pytest.mark.parametrize(
    ("file_mb", "given", "seconds"), [(90, None, 60), (1_554, None, 420), (1_554, 30.0, 30)]
)
def test_weights_inside_the_file_lengthen_the_trial_too(file_mb, given, seconds) -> None:
    bench = bench_for(flat_request("m.onnx", cpu_s=given), file_mb)
    assert bench.limits.cpu_ms == seconds * 1000


@pytest.mark.parametrize(
    ("terms", "advised"),
    [
        ({}, "--split"),
        ({"rows": "index"}, "inputs shorter"),
        ({"rows": "index", "decoding": Decoding(8)}, "token limit"),
    ],
)
def test_a_task_is_not_advised_to_split_which_it_cannot(terms, advised) -> None:
    request = flat_request("m.onnx", **terms)
    bench = bench_for(request)
    remedies = [explained(ExecutionFault(kind, "x"), bench)[1] for kind in ("cpu", "wall")]
    remedies.append(shortfall([CPU], request, Usage())[1])
    with pytest.raises(P2pfleetError) as caught:
        Items(iter([("large", bytes(9))]), Samples(), 8, request).read_ahead()
    for remedy in (*remedies, caught.value.advice):
        assert advised in remedy
        assert ("--split" in remedy) == (not terms)


def chosen(*shapes: tuple[int, int], leading: int = 1) -> list[int]:
    samples = Samples(leading)
    for number, shape in enumerate(shapes):
        samples.add(Sample(number, "unit", bundle(ids=np.zeros(shape, np.int64))))
    return [sample.number for sample in samples.chosen()]


def test_the_first_the_largest_and_the_longest_unit_are_tried() -> None:
    assert chosen((8, 8), (8, 8), (3, 8)) == [0]
    assert chosen((8, 8), (64, 16), (2, 512), (65, 16), (9, 9)) == [0, 2, 3]
    assert chosen((8, 8), (8, 8), (8, 8), leading=2) == [0, 1]
