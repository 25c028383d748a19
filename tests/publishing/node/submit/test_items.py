"""Items that are read ahead come back unchanged, and wait in few blocks of memory."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from p2pfleet.publishing.node.submit import items
from tests.support.requests import flat_request


def items_of(bundles) -> items.Items:
    named = ((str(number), bundle) for number, bundle in enumerate(bundles))
    return items.Items(named, items.Samples(), 2**30, flat_request("m.onnx"))


@pytest.mark.parametrize("ahead_bytes", [1, 250, 10_000])
def test_items_of_any_size_come_back_in_order(monkeypatch, ahead_bytes) -> None:
    monkeypatch.setattr(items, "_BLOCK_BYTES", 100)
    monkeypatch.setattr(items, "AHEAD_BYTES", ahead_bytes)
    bundles = list(map(random.Random(0).randbytes, (100, 0, 60, 60, 1, 300, 99, 0, 5)))
    read = items_of(bundles)
    read.read_ahead()
    found = list(read)
    assert found == bundles
    assert found[5] is bundles[5], "a large item is not copied"


def test_small_items_do_not_wait_in_an_allocation_each() -> None:
    read = items_of(bytes(1000) for _ in range(5000))
    tracemalloc.start()
    try:
        read.read_ahead()
        traces = tracemalloc.take_snapshot().traces
    finally:
        tracemalloc.stop()
    assert sum(trace.size >= 1000 for trace in traces) < 100
