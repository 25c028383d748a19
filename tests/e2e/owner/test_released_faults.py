"""The sequences find the known faults of release 0.6.0, each at the step that causes it."""

import pytest

from tests.compat.releases import RELEASES
from tests.e2e.owner.program import open_program
from tests.e2e.owner.sequence import SEEDS, draw_moves, play

pytestmark = [pytest.mark.e2e, pytest.mark.long]

FAULTS = {
    "embed --priority": "lost rows",
    "job results --output around a restored backup": "worse output",
    "project replace-key --abandon-jobs": "lost rows",
    "project update --add-host": "lost rows",
}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    with open_program(RELEASES["0.6.0"], tmp_path_factory.mktemp("release")) as program:
        yield program


@pytest.mark.parametrize("move", FAULTS)
def test_the_first_seed_that_begins_with_a_harmful_move_fails(move, released, tmp_path):
    plan = next(plan for plan in map(draw_moves, SEEDS) if str(plan.first) == move)
    faults = play(plan, released, tmp_path)
    assert any(one.kind == FAULTS[move] and move in one.step for one in faults), (str(plan), faults)
