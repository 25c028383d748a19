"""A submitted unit's future, made before or after its outcome."""

import gc
import weakref
from concurrent.futures import wait

import numpy as np
import pytest

from p2pfleet.api.job import UnitResult
from p2pfleet.api.pending import PendingUnit
from p2pfleet.core.errors import P2pfleetError

both_orders = pytest.mark.parametrize("early", [True, False])


def ended(early, end):
    done = []
    unit = PendingUnit(b"", done.append)
    future = unit.future() if early else None
    end(unit)
    unit.resolve(P2pfleetError("a second outcome"))
    future = future or unit.future()
    assert done.pop() is unit
    assert (done, wait([future], 0).not_done) == ([], set())
    return future


@both_orders
def test_a_future_has_the_first_outcome(early):
    assert ended(early, lambda u: u.resolve(UnitResult(0, "settled", {"y": 1}))).result() == {
        "y": 1
    }
    failed = ended(early, lambda u: u.resolve(UnitResult(3, "failed", reason="no memory")))
    assert "unit 3 failed: no memory" in str(failed.exception())
    assert "gone" in str(ended(early, lambda u: u.resolve(P2pfleetError("gone"))).exception())
    assert ended(early, PendingUnit.cancel).cancelled()


def test_the_batcher_hears_that_the_caller_has_cancelled():
    heard = []

    def cancel(unit):
        unit.on_cancel = lambda: heard.append(unit.cancelled)
        unit.future().cancel()

    assert ended(True, cancel).cancelled()
    assert heard == [True]


@both_orders
def test_outputs_are_freed_with_their_future_without_the_collector(early):
    outputs = {"y": np.ones(3)}
    array = weakref.ref(outputs["y"])
    gc.disable()
    try:
        ended(early, lambda unit: unit.resolve(UnitResult(0, "settled", dict(outputs))))
        outputs.clear()
        assert array() is None
    finally:
        gc.enable()
