"""Units are sized for the processor's cache, except where a job needs the large ones of 0.2.0."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks import builder
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.graph import Graph
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.tasks.tiny import picture_model, run, text_model, tokens_of, unit

MINILM_WEIGHTS = 10_700_000
TEXTS = ["red cat"] * 8192
"""Four tokens each."""


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(Graph, "weights", lambda graph: MINILM_WEIGHTS)
    return text_model(tmp_path / "tiny")


def rows_of_units(model: Path, rows: list[Any]) -> list[int]:
    task = Embed() if isinstance(rows[0], str) else Classify()
    files = prepare_task(task, model, rows, model.parent)
    units = (arrays_from_bundle(one, len(one)) for _, one in read_bundles(files.inputs))
    return [len(next(iter(arrays.values()))) for arrays in units]


def test_calls_hold_512_tokens_and_results_keep_their_order(model: Path) -> None:
    texts = [" ".join(["red", "cat", "dog", "blue"][: 1 + at % 4]) for at in range(1600)]
    found = run(Embed(), model, texts)
    assert max(one["tokens"].size for one in found.units) in range(508, 513)
    expected = [unit(tokens_of(text).mean(0)) for text in texts]
    np.testing.assert_allclose(found.rows, expected, atol=1e-5)


def test_a_very_large_job_continues_with_large_units(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(builder, "SMALL_UNITS_MAX", TextEncoder.window // 128)
    assert rows_of_units(model, TEXTS) == [128] * 32 + [512] * 8


def test_a_call_holds_one_picture(tmp_path: Path) -> None:
    model = picture_model(tmp_path / "tiny", side=224)
    assert rows_of_units(model, [np.zeros((8, 8, 3), np.uint8)] * 128) == [1] * 128
