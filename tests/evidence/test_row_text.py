"""The words that a task uses for its rows and its bound."""

from __future__ import annotations

import pytest
from PIL import Image

from p2pfleet.core.model.audit import AuditTally, RowTally
from p2pfleet.core.model.bound_words import worded
from p2pfleet.runtime.basis import basis_view
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.generation.tiny_model import write_model
from tests.spec.folders import Folder
from tests.tasks.tiny import picture_model, text_model


def test_the_bound_of_prompts_keeps_its_figures_and_its_caveat_without_logits():
    tally = AuditTally(executed=3, covered=3, rows=RowTally(6, 6, 6, 3, 3))
    basis = basis_view(Folder(audit_ppm=500_000).manifest, tally, 6, token_gap=0.004)
    assert "logits" in basis["sentence"]
    plain = worded(basis, "prompt")
    assert plain.startswith("3 of 6 prompts re-executed")
    assert "logits" not in plain
    assert "tied" in plain


@pytest.mark.parametrize(
    ("task", "model", "item", "noun"),
    [
        (Embed(), text_model, "red", "row"),
        (Classify(), picture_model, Image.new("RGB", (8, 8)), "picture"),
        (Generate(max_tokens=4), write_model, "Hello", "prompt"),
        (Generate(max_tokens=4, n=2), write_model, "Hello", "row"),
    ],
)
def test_a_row_is_named_after_its_input_if_each_input_has_one(tmp_path, task, model, item, noun):
    assert prepare_task(task, model(tmp_path / "model"), [item] * 2, tmp_path).noun == noun
