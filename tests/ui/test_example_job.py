"""The dashboard's example job is sized for the testnet that computes it."""

import numpy as np
import pytest

from p2pfleet.local.testnet_file import NodeRecord
from p2pfleet.ui.example_job import STEADY, STEADY_UNITS, example_request


@pytest.mark.parametrize(
    ("nodes", "options", "cores", "units"),
    [
        (6, ("--slots", "1"), 2, 150),  # two cores run 300 executions of 0.2 s in 30 s
        (6, ("--slots", "1"), 16, 450),  # six slots use only six cores
        (6, ("--slots", "1", "--slow", "1.0"), 16, 75),
        (6, ("--slots", "1", "--slow", "600"), 16, 7),  # still work for each volunteer
        (6, ("--slots", "64"), 256, STEADY_UNITS),
    ],
)
def test_the_job_takes_about_half_a_minute_on_any_testnet(nodes, options, cores, units):
    volunteers = [NodeRecord(number, False, options=options) for number in range(nodes)]
    liar = NodeRecord(nodes, True, options=options)
    assert example_request([*volunteers, liar], cores).units == tuple(range(units))


def test_the_largest_job_has_all_bundled_inputs():
    with np.load(STEADY / "steady.npz") as inputs:
        assert len(inputs["x"]) == STEADY_UNITS
