"""The graph computes from token codes exactly the inputs that the releases sent."""

from __future__ import annotations

import itertools
import json
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet.models.local_model import LocalModel
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import Task, prepare_task
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.support.models.echo import TEXTS, echo_model
from tests.tasks.tiny import WORDS, pair_model, write


def both_forms(task: Task, model: Path, rows: list[Any]) -> tuple[PreparedTask, PreparedTask]:
    """Prepare a job, and the same one with the inputs that the model declares."""
    new = prepare_task(task, model, rows, Path(tempfile.mkdtemp(dir=model.parent)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TextEncoder, "narrow", lambda *_: None)
        return new, prepare_task(task, model, rows, Path(tempfile.mkdtemp(dir=model.parent)))


def check_same_results(task: Task, model: Path, rows: list[Any]) -> dict[str, int]:
    """Compare the outputs of both forms, and return the bytes a token of each new input."""
    outputs = []
    for files in reversed(both_forms(task, model, rows)):
        local = LocalModel(files.model.read_bytes())
        units = [arrays_from_bundle(one, len(one)) for _, one in read_bundles(files.inputs)]
        assert ("input_ids" in units[0]) == (not outputs)
        outputs.append([local.run(arrays) for arrays in units])
    np.testing.assert_equal(*outputs)
    return {name: array[0, 0].nbytes for name, array in units[0].items()}


@pytest.mark.parametrize("pad", [0, WORDS.index("[MASK]")])
@pytest.mark.parametrize(
    ("opset", "shape"),
    [(7, ("b", "t")), (8, (2, 9)), (9, (2, 9)), (11, ("b", "t")), (17, (3, 9)), (21, ("b", 9))],
)
def test_the_model_gets_the_same_inputs_also_if_a_text_holds_the_padding_token(
    tmp_path: Path, opset: int, shape: tuple[Any, Any], pad: int
) -> None:
    model = echo_model(tmp_path / "model", opset, shape, pad, last=30_521)
    beside = {"position_ids": 8} if opset < 11 else {}
    assert check_same_results(Embed(), model, TEXTS) == {"tokens": 2, **beside}


@pytest.mark.parametrize(("last", "width"), [(254, 1), (255, 2), (65_534, 2), (65_535, 3)])
def test_a_code_is_as_narrow_as_possible(tmp_path: Path, last: int, width: int) -> None:
    model = echo_model(tmp_path / "model", 17, ("b", "t"), last=last)
    assert check_same_results(Embed(), model, TEXTS) == {"tokens": width}


def test_the_types_and_special_tokens_of_a_template_arrive(tmp_path: Path) -> None:
    model = echo_model(tmp_path / "model", 17, ("b", "t"))
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    single = [{"Sequence": {"id": "A", "type_id": 3}}, {"SpecialToken": {"id": "x", "type_id": 2}}]
    tokenizer["post_processor"] = {
        "type": "TemplateProcessing", "single": single, "pair": single,
        "special_tokens": {"x": {"id": "x", "ids": [20_000], "tokens": ["x"]}},
    }  # fmt: skip
    write(model, {"tokenizer.json": tokenizer})
    assert check_same_results(Embed(), model, TEXTS) == {"tokens": 3}


@pytest.mark.parametrize("batch", ["batch", 2])
def test_pairs_and_labels_give_the_same_scores(tmp_path: Path, batch: int | str) -> None:
    model = pair_model(tmp_path / "model", ["contradiction", "entailment"], batch)
    texts = ["red cat", "dog", "green blue é"] * 9
    pairs = list(itertools.pairwise(texts))
    assert check_same_results(Classify(), model, pairs) == {"tokens": 1}
    assert check_same_results(Classify(labels="red,blue cat"), model, texts) == {"tokens": 1}
