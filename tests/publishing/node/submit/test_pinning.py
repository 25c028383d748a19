"""Test the pinning of jobs to the publisher's numeric class, and the notes about it."""

import numpy as np
import pytest

from p2pfleet.core.model.comparison import OutputTolerance
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.needs import BATCHES, CLASS, class_need
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.state.job.neighbours import EVERYBODY, NEIGHBOURS
from p2pfleet.core.wire.tables import needs_of
from p2pfleet.publishing.node.submit.batch_size import Audience
from p2pfleet.publishing.node.submit.pinning import pin_class
from p2pfleet.sandbox.inside.onnx_writer import node, write_model
from tests.sandbox import models
from tests.support.jobs.publisher import ROWS, publisher, running
from tests.support.requests import flat_request

__all__ = ["publisher", "running"]

FLOAT = models.matmul(16)
QUANTISED = write_model(
    [node("DynamicQuantizeLinear", "x", "q s z"), node("DequantizeLinear", "q s z", "y")],
    {"x": ROWS}, {"y": "float32"}, {},
)  # fmt: skip
LABELS = write_model([node("ArgMax", "x", "y", axis=1)], {"x": ROWS}, {"y": "int64"}, {})
# A step of one millionth in x moves y by about 0.002.
SENSITIVE = write_model(
    [node("Mul", "x k", "m"), node("Sin", "m", "y")],
    {"x": ROWS}, {"y": "float32"}, {"k": np.array(1000, np.float32)},
)  # fmt: skip
WIDE = (OutputTolerance("y", 10**9, 10**7),)
OTHER_CLASS = bytes(32)


def class_notes(draft):
    return [note for note in draft.notes if "depend on the processor" in note]


@pytest.mark.parametrize(
    ("model", "terms", "cause"),
    [
        (QUANTISED, {}, "quantised"),
        (QUANTISED, {"max_wrong": 0.05, "private": True}, "quantised"),
        (FLOAT, {"tolerance": False}, "byte for byte"),
        (SENSITIVE, {}, "amplifies rounding"),
        (SENSITIVE, {"tolerances": WIDE}, None),
        (FLOAT, {}, None),
        (LABELS, {}, None),
        (LABELS, {"tolerance": False}, None),
    ],
    ids=lambda value: "model" if isinstance(value, bytes) else None,
)
def test_a_job_is_pinned_if_its_results_depend_on_the_class(publisher, model, terms, cause):
    draft = publisher.draft(model, ROWS, **terms)
    pinned = [class_need(publisher.own_class)] if cause else []
    for needs in (needs_of(draft.table), draft.needs):
        assert [need for need in needs if need.startswith(CLASS)] == pinned
    assert table_fault(draft.table, draft.manifest) is None
    assert draft.terms()["numeric_class"] == (publisher.own_class[:12].hex() if cause else None)
    notes = class_notes(draft)
    assert len(notes) == len(pinned)
    assert all(cause in note and "--audit 0 accepts other classes" in note for note in notes)


@pytest.mark.parametrize("audit", [0, 1e-9])
def test_a_job_without_audits_is_open_to_every_class(publisher, audit):
    draft = publisher.draft(QUANTISED, ROWS, audit=audit)
    assert needs_of(draft.table) == ()
    assert "no error bound" in class_notes(draft)[0]


def test_the_note_counts_the_connected_volunteers_of_the_pinned_class(publisher):
    publisher.connect(current=2, numeric_class=OTHER_CLASS)
    draft = publisher.draft(QUANTISED, ROWS, ROWS)
    assert set(needs_of(draft.table)) - {BATCHES} == {class_need(publisher.own_class)}
    assert "0 of the 2 connected" in class_notes(draft)[0]


@pytest.mark.parametrize(
    ("terms", "connected", "step_ms"),
    [
        ({"own_cores": 1}, {}, NEIGHBOURS),
        ({"own_cores": 0}, {}, EVERYBODY),
        ({"own_cores": 1, "shards": 1}, {}, EVERYBODY),
        ({"own_cores": 1}, {"most": Limits(2**20, 1_000, 2**20)}, EVERYBODY),
    ],
)
def test_a_short_job_is_left_to_neighbours_that_can_run_it(publisher, terms, connected, step_ms):
    publisher.connect(current=2, **connected)
    draft = publisher.draft(QUANTISED, ROWS, audit=0, **terms)
    assert draft.manifest.trust.step_ms == step_ms


def test_a_publisher_without_a_class_pins_nothing():
    needs, (note,) = pin_class(flat_request("", (), ""), "it is quantised", b"", Audience())
    assert needs == ()
    assert "class is unknown" in note


@pytest.mark.parametrize(("changes", "pinned"), [({}, True), ({"audit": 0}, False)])
def test_a_retry_is_pinned_unless_it_gives_up_audits(publisher, changes, pinned):
    job = publisher.submit(QUANTISED, ROWS, ROWS + 1)
    manifest, note = publisher.drafts[0].manifest, publisher.drafts.append
    publisher.retry(job, manifest, [1], changes, note)
    assert bool(publisher.drafts[1].terms()["numeric_class"]) == pinned
