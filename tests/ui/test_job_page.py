"""The map of a job's units, and how often the node is asked for it."""

from types import SimpleNamespace

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.ui.job_page import CELLS_MAX, STATE_LETTERS, JobPages, unit_map
from p2pfleet.ui.reader import NodeReader


def test_one_failed_unit_of_100_000_can_be_found_by_zooming():
    letters = "s" * 77_777 + "f" + "o" * 22_222

    whole = unit_map(letters, 0, None)
    (cell,) = [index for index, counts in enumerate(whole["cells"]) if counts[4]]
    zoomed = unit_map(letters, cell * whole["step"], (cell + 1) * whole["step"])

    assert len(whole["cells"]) == CELLS_MAX
    assert [sum(column) for column in zip(*whole["cells"], strict=True)] == [
        22_222,
        0,
        77_777,
        0,
        1,
    ]
    assert zoomed["step"] == 1
    assert zoomed["start"] + zoomed["cells"].index([0, 0, 0, 0, 1]) == 77_777
    assert list(STATE_LETTERS) == list(LETTERS.values())


@pytest.mark.parametrize(("start", "end"), [(-1, 2), (3, None), (2, 2)])
def test_a_range_outside_the_job_is_refused(start, end):
    with pytest.raises(P2pfleetError, match="0 to 2"):
        unit_map("ooo", start, end)


def test_a_slow_view_is_fetched_again_only_when_it_is_due_and_has_changed(tmp_path):
    node, fetch = NodeReader(tmp_path), iter(range(9)).__next__

    assert node.in_background("map", fetch, 3600, version=1, wait_s=60).value == 0
    assert node.in_background("map", fetch, 3600, version=2, wait_s=60).value == 0
    assert node.in_background("map", fetch, 0, version=1, wait_s=60).value == 0
    assert node.in_background("map", fetch, 0, version=2, wait_s=60).value == 1


def view(job, state, units, **more):
    counts = dict.fromkeys(("votes", "certified", "settled", "failed", "done", "batch"), 0)
    return {"id": job, "state": state, "units": units, "own": False, "rows": None, **counts, **more}


@pytest.fixture
def node(monkeypatch, tmp_path):
    """A node's ``answers``, and ``shown``, which returns a page's job three seconds later."""
    node = SimpleNamespace(answers={}, asked=[], now=0)
    pages, reader = JobPages(), NodeReader(tmp_path)

    def call(method, _client, **_):
        node.asked.append(method.name)
        return node.answers.get(method.name)

    def shown(job):
        node.now += 3
        return pages.job(reader, job, 0, None)["job"]

    node.shown = shown
    monkeypatch.setattr("p2pfleet.ports.control.ControlMethod.call_sync", call)
    monkeypatch.setattr("p2pfleet.ui.reader.time", SimpleNamespace(monotonic=lambda: node.now))
    return node


def test_the_page_of_a_retry_follows_the_whole_job(node):
    for state in ("active", "completed"):
        retry = view("bb", state, 2)
        first = view("aa", "cancelled", 10, retries=["bb"], with_retries={"state": state})
        node.answers = {"jobs": [first, retry], "job": retry}
        shown = node.shown("bb")
        assert (shown["id"], shown["units"], shown["state"]) == ("aa", 10, state)


def test_a_job_outside_the_list_is_refreshed_until_it_ends(node):
    for state in ("active", "completed", "completed"):
        node.answers = {"jobs": [], "job": view("aa", state, 2)}
        assert node.shown("aa")["state"] == state
    assert node.asked.count("job") == 2
