"""Training a head: its labels, its scores, and the folder that ``classify`` runs."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.api.task_rows import TaskRows
from p2pfleet.tasks.train import Train
from p2pfleet.tasks.train.head import fit_head
from p2pfleet.tasks.train.labels import numbers

RANDOM = np.random.default_rng(0)


def blobs(sizes, apart=4.0):
    labels = [name for name, size in sizes.items() for _ in range(size)]
    vectors = RANDOM.normal(50, 1, (len(labels), 8)).astype(np.float32)
    vectors[np.arange(len(labels)), [list(sizes).index(one) for one in labels]] += apart
    return vectors, labels


@pytest.mark.parametrize("sizes", [{"b": 60, "a": 20}, {"x": 60, "y": 20, "z": 20, "rare": 1}])
def test_the_head_takes_the_vectors_as_they_are_and_is_scored_for_each_class(sizes):
    vectors, labels = blobs(sizes, 8)
    head, trained = fit_head(vectors.copy(), labels, False, Path())
    found = (vectors @ head.matrix + head.bias).argmax(1)
    assert [trained.classes[at].label for at in found] == labels
    assert {one.label: (one.rows, one.held_out, one.accuracy) for one in trained.classes} == {
        name: (size, size // 5, 1.0 if size > 1 else None) for name, size in sizes.items()
    }
    assert trained.baseline == 12 / trained.held_out


def test_repeated_rows_do_not_raise_the_accuracy_on_random_labels():
    vectors = RANDOM.normal(size=(200, 300)).astype(np.float32).repeat(5, 0)
    _, trained = fit_head(vectors, [*np.repeat(["a", "b"] * 100, 5)], False, Path())
    assert trained.accuracy < 0.7


def test_a_number_is_predicted_in_its_own_unit():
    vectors = RANDOM.normal(3, 1, (100, 4)).astype(np.float32)
    values = vectors @ [1e5, 2e5, 0, 0] + 7e6
    head, trained = fit_head(vectors.copy(), list(map(str, values)), True, Path())
    assert (vectors @ head.matrix + head.bias)[:, 0] == pytest.approx(values, rel=1e-3)
    assert (trained.accuracy, trained.error < trained.baseline / 100) == (None, True)


def test_numbers_have_the_decimal_mark_that_their_column_shows():
    assert numbers(["1,5", "1.250", "7", "-2,25"]) == [1.5, 1250, 7, -2.25]
    assert numbers(["1.5", "1.250", "1,000.5", "1e-05"]) == [1.5, 1.25, 1000.5, 1e-5]


def rows(labels):
    return [{"text": f"red cat {n}", "topic": one} for n, one in enumerate(labels)]


@pytest.mark.parametrize(
    ("labels", "options", "message"),
    [
        (["a"] * 20, {}, "all rows have the label 'a'"),
        ([1.0, None] * 20, {}, "all rows have the label '1'"),
        (["", " ", None] * 9, {}, "no row has a label"),
        (["a", "b"] * 4, {}, "only 8 rows"),
        ([n / 7 for n in range(20)], {}, "too many for classes.*--number"),
        ([f"id{n}" for n in range(20)], {}, "too many for classes.*column of categories"),
        (["1", "2", "n/a"] * 9, {"number": True}, "'n/a' is no number"),
        (["1", "inf"] * 9, {"number": True}, "'inf' is no number"),
        (["1.250", "2"] * 9, {"number": True}, "may be 1.25 or 1250"),
        (["1,5", "2,5", "3.5"] * 9, {"number": True}, "'3.5' is no number, or is written unlike"),
        ([["a"], ["a", "b"]] * 9, {}, "no single text"),
        (["a", "b"] * 9, {"label": "class"}, "names no column.*'topic'"),
        (["a", "b"] * 9, {"label": "text"}, "names no column.*'topic'"),
        (["a", "b"] * 9, {"label": None}, "name the column.*'topic'"),
    ],
)
def test_bad_labels_are_refused_before_the_model_is_needed(tmp_path, labels, options, message):
    task = Train(**{"column": "text", "label": "topic", "output": tmp_path / "new"} | options)
    with pytest.raises(P2pfleetError, match=message):
        task.check(rows(labels), None, None)


def test_no_head_is_fitted_on_the_vectors_of_an_earlier_call():
    rows = SimpleNamespace(
        _written=False, _asked=SimpleNamespace(task=SimpleNamespace(conclude=int))
    )
    with pytest.raises(P2pfleetError, match="not saved"):
        TaskRows.result(rows, None)


def test_a_folder_with_other_files_is_left_alone(tmp_path):
    (tmp_path / "config.json").write_text("mine")
    with pytest.raises(P2pfleetError, match="no model that p2pfleet has trained"):
        Train(output=tmp_path)
    with pytest.raises(P2pfleetError, match="needs a folder"):
        Train()
