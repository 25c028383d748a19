"""The trial finds the user's rows in a job's items, and how few of them can be audited alone."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest
from onnx import helper

from p2pfleet import Client, Job
from p2pfleet.core.model.rows import NO_ROWS
from p2pfleet.core.rules import audit
from tests.api.lone_computer import lone_link
from tests.generation.tiny_model import tokenizer, write_model
from tests.support.jobs.publisher import DOUBLE, model
from tests.tasks.tiny import pair_model, text_model

pytestmark = pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")

WORDS = ("red", "green", "blue", "cat", "dog")
TEXTS = [" ".join(words) for n in (2, 3) for words in product(WORDS, repeat=n)][:100]


@pytest.fixture(scope="module")
def lone(tmp_path_factory):
    """A client, and a function that returns the draft of its last job."""
    folder, computers = tmp_path_factory.mktemp("lone"), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pfleet.api.trio_client.open_link", lone_link(folder, computers.append))
        with Client(data_dir=folder).start() as client:
            yield client, lambda: list(computers[0].jobs.values())[-1].draft


MEAN = helper.make_node("ReduceMean", ["x"], ["y"], axes=[0])
CENTRED = model(
    helper.make_node("ReduceMean", ["x"], ["mean"], axes=[0]),
    helper.make_node("Sub", ["x", "mean"], ["y"]),
)


@pytest.mark.parametrize(("batch", "step"), [("batch", 1), (4, 4)])
def test_a_task_counts_its_rows_without_padding(lone, tmp_path, batch, step, monkeypatch):
    client, draft = lone
    monkeypatch.setattr(audit, "AUDITS_MIN", 10)
    client.embed(text_model(tmp_path, shape=(batch, "tokens")), [*TEXTS, "", "red"])
    layout = draft().layout
    assert (sum(layout.counts), layout.step, layout.task) == (101, step, True)
    assert layout.lengths == tuple(count + -count % step for count in layout.counts)
    assert layout.outputs == (("embedding", (None, 4)),)
    assert draft().manifest.trust.audit_ppm == 10**6 // 10, "the rate of 101 single items"


def test_a_text_with_all_its_labels_is_one_row(lone, tmp_path):
    client, draft = lone
    folder = pair_model(tmp_path, ["contradiction", "neutral", "entailment"])
    client.classify(folder, TEXTS, labels=["red", "blue", "green"], template="{}")
    layout = draft().layout
    assert (sum(layout.counts), layout.lengths, layout.step) == (100, layout.counts, 1)


def test_a_prompt_is_one_row(lone, tmp_path):
    client, draft = lone
    client.generate(write_model(tmp_path / "model"), ["Hi", "Ho", "Ha"], max_tokens=2)
    layout = draft().layout
    assert (layout.counts, layout.vocabulary) == ((1, 1, 1), tokenizer().get_vocab_size())


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text("a,b\n" + "".join(f"{n}.5,{n * n}.5\n" for n in range(70)))
    return path


def test_the_rows_of_a_table_are_audited_alone_only_if_they_are_independent(
    lone, table, monkeypatch
):
    monkeypatch.setattr(audit, "AUDITS_MIN", 7)
    client, draft = lone
    assert not client.publish(Job(DOUBLE, table, split="0:30")).notes[1:]
    assert (draft().layout.counts, draft().layout.step) == ((30, 30, 10), 1)
    job = client.publish(Job(CENTRED, table, split="0:30"))
    assert (draft().layout.counts, draft().layout.step) == ((30, 30, 10), 0)
    assert any("one by one" in note and "every row" in note for note in job.notes)


def test_a_model_with_one_result_for_all_rows_counts_units(lone, table):
    client, draft = lone
    client.publish(Job(model(MEAN, shape=(1, 2)), table, split="0:30"))
    assert draft().layout == NO_ROWS


def test_arrays_count_as_items_but_must_keep_their_length(lone):
    client, draft = lone
    client.publish(Job(DOUBLE, [np.ones((rows, 2), np.float32) for rows in (5, 5, 3)]))
    assert (draft().layout.counts, draft().layout.lengths) == ((), (5, 5, 3))
