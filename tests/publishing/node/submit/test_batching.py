"""The choice of the batch size."""

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.terms import Load
from p2pfleet.publishing.node.submit.batch_size import Audience, batch_size, timed
from p2pfleet.publishing.node.submit.ringers import how_many
from tests.support.requests import flat_request

MIB = 2**20


def chosen(items, cpu_us=50, size=1024, largest=0, output=1024, audience=(4,), **terms):
    load = Load(items, items * size, largest or size, output, cpu_us)
    return batch_size(flat_request("m", (), "job", **terms), load, Audience(*audience))


@pytest.mark.parametrize(
    ("items", "how", "size"),
    [
        (99, {}, 1),
        (78, {"size": MIB}, 9),
        (600, {"cpu_us": 80_000, "confidence": 0.99, "audience": (4, (0,) * 4)}, 2),
        (600, {"cpu_us": 80_000, "confidence": 0.99, "audience": (4, (99,) * 4)}, 18),
        (10_000, {"confidence": 0.99, "audience": (4, (0,) * 4)}, 250),
        (10_000, {}, 1250),
        (10_000, {"audience": (100,)}, 50),
        (10_000, {"shards": 10}, 31),
        (400, {"cpu_us": 80_000}, 24),
        (200, {"cpu_us": 80_000}, 12),
        (6_000, {"cpu_us": 79_950}, 25),
        (150_000, {"cpu_us": 79_950}, 125),
        (10**6, {"cpu_us": 79_950}, 250),
        (10**6, {"cpu_us": 79_950, "window_s": 0.8}, 5),
        (10**6, {"cpu_us": 79_950, "lease_s": 1.0}, 3),
        (200, {"cpu_us": 1_500_000}, 1),
        (10**6, {"cpu_us": 1_500_000}, 13),
        (10**6, {}, 15_360),
        (10**6, {"largest": 2048}, 4096),
        (10**6, {"size": MIB}, 15),
        (10**6, {"output": MIB}, 15),
        (10**6, {"output": MIB, "largest": 2048}, 4),
        (10**6, {"output_mb": 1}, 256),
        (10**6, {"largest": MIB}, 32),
        (10**6, {"unit_seconds": 0.1}, 1),
        (10**6, {"batch": 1}, 1),
        (5, {"batch": 8, "audience": (0,)}, 5),
    ],
)
def test_a_batch_is_bounded_by_time_and_bytes_and_leaves_work_for_everybody(items, how, size):
    assert chosen(items, **how) == (size, "")


def test_outputs_of_a_fixed_shape_need_a_smaller_margin():
    load = Load(10**6, 2**30, 1024, 1024, 50, fixed_outputs=True)
    request = flat_request("m", (), "job", output_mb=1)
    assert batch_size(request, load, Audience(4)) == (512, "")


def test_a_given_size_that_cannot_fit_is_lowered_with_a_note():
    size, note = chosen(1000, batch=100, output=MIB, largest=2048)
    assert size == 4
    assert "4 units instead of 100" in note


@pytest.mark.parametrize("batch", [0, -1, 65_537])
def test_a_size_out_of_range_is_refused(batch):
    with pytest.raises(P2pfleetError, match="out of range"):
        flat_request("m", (), "job", batch=batch)


def test_a_job_is_batched_before_any_volunteer_is_known():
    assert chosen(5_000, cpu_us=80_000, audience=(0,)) == (24, "")


@pytest.mark.parametrize(
    ("size", "given", "lease_s", "window_s"),
    [
        (25, {}, None, None),
        (250, {}, 120, 20),
        (250, {"lease_s": 90.0}, 90, 20),
        (250, {"window_s": 50.0}, 120, 50),
        (65_536, {}, 31_458, 3_600),
    ],
)
def test_the_lease_and_the_window_follow_long_batches(size, given, lease_s, window_s):
    request = timed(flat_request("m", (), "job", **given), size, 80_000)
    assert (request.limits.lease_s, request.schedule.window_s) == (lease_s, window_s)


@pytest.mark.parametrize("items", [400, 10_000, 10_007, 123_456])
@pytest.mark.parametrize("spare", [0, 1, 5_000])
def test_a_budget_that_covers_all_items_covers_all_batches(items, spare):
    budget = 2 * items + spare
    size, _ = chosen(items, budget=budget)
    assert budget // size >= 2 * -(-items // size)
    assert budget % size <= budget / 1000
    assert size > 1 or spare < 5_000


def test_ringers_are_counted_in_items():
    assert how_many(10_000, None, 0.1, 50) == 4
    assert how_many(10_000, None, 0.1, 625) == 1
    assert how_many(10_000, 51, 0.1, 50) == 2
    assert how_many(10**6, None, 100, 20) == 15
