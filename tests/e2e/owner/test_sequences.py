"""No sequence of the owner's commands loses a row that a host had, unless she was told the count.

A seed fixes the steps, but not which units are done at each. To repeat one:

    .venv/bin/python -m pytest -s 'tests/e2e/owner/test_sequences.py::test_no_row_is_lost[7]'

``P2PFLEET_TEST_COMMIT`` names a commit whose code runs in place of the checkout's. The test skips
the commands that it lacks.
"""

import os

import pytest

from tests.e2e.owner.program import open_program
from tests.e2e.owner.sequence import SEEDS, draw, play

pytestmark = pytest.mark.e2e

IN_CI = (20,)
"""A restored backup. Another test in CI pauses a task."""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    commit = os.environ.get("P2PFLEET_TEST_COMMIT")
    with open_program(commit, tmp_path_factory.mktemp("code")) as opened:
        yield opened


@pytest.mark.parametrize(
    "seed", [pytest.param(one, marks=() if one in IN_CI else pytest.mark.long) for one in SEEDS]
)
def test_no_row_is_lost(seed, program, tmp_path):
    plan = draw(seed)
    print(plan)
    faults = play(plan, program, tmp_path)
    assert not faults, "\n".join(map(str, [plan, *faults, f"logs: {tmp_path / 'logs'}"]))
