"""A GPU's optimisations must not change its answers. These tests count, and time nothing."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.convert import quantiser
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import UnitDecoding, draft_of, prompt_bundle, with_draft
from tests.generation.tiny import LAYERS
from tests.generation.tiny_model import END
from tests.native_gpu.environment import DEVICE, in_pytorch
from tests.native_gpu.models import (
    HALF_TOLERANCE,
    Published,
    answered,
    distance,
    free_text,
    masks,
    with_masks,
    write_built,
)

SAMPLED = Decoding(40, temperature_ppm=800_000, top_p_ppm=900_000)


@pytest.fixture
def pieces(tmp_path, monkeypatch):
    """Return a function that writes a model with spans, tiles and tied embeddings."""
    monkeypatch.setattr(quantiser, "TILE_WEIGHTS", 2_048)
    return lambda precision="int4", **how: write_built(
        tmp_path / "model", precision, hidden=1_024, tied=True, **how
    )


def short_prompts(count, limit=3):
    return [prompt_bundle([5, 6, n % 200, n // 200], limit + n % 3, n) for n in range(count)]


@pytest.mark.parametrize("precision", ["int4", "int8"])
def test_a_step_has_whole_matrices_and_few_operations(pieces, tmp_path, precision):
    published, units = Published.of(pieces(precision)), free_text()[:1]
    found, outputs = answered(published, units, tmp_path)
    assert found["products"] == 6 * LAYERS + 1
    scalings = found["products"] * (precision == "int8")
    assert found["operations"] - scalings < 69 * LAYERS, "2,500 in a model of 36 layers"
    assert distance(published, units, outputs) < HALF_TOLERANCE


def test_half_of_the_memory_gives_the_same_answers(pieces, tmp_path):
    published, units = Published.of(pieces()), free_text()
    ample, expected = answered(published, units, tmp_path)
    tight, outputs = answered(published, units, tmp_path, free=ample["weights_bytes"])
    assert 0.3 < tight["weights_bytes"] / ample["weights_bytes"] <= 0.5
    assert list(map(draft_of, outputs)) == list(map(draft_of, expected))
    assert distance(published, units, outputs) < HALF_TOLERANCE


def test_a_group_has_hundreds_of_prompts_and_checks_their_drafts_too(pieces, tmp_path):
    published, units = Published.of(pieces(), SAMPLED), short_prompts(400)
    found, outputs = answered(published, units, tmp_path)
    assert found["rows"] > 256
    assert found["downloaded"] < 40 * found["tokens"], "a row of logits has 1,028 bytes"
    assert distance(published, units, outputs) < HALF_TOLERANCE
    drafts = [draft_of(one) for one in outputs]
    drafts[-1] = drafts[100]
    checks = [with_draft(*each, 2_000) for each in zip(units, drafts, strict=True)]
    found, checked = answered(published, checks, tmp_path)
    assert found["rows"] > 256
    assert list(map(draft_of, checked)) == list(map(draft_of, outputs))


def test_rows_keep_their_own_sampling_in_a_group_that_lacks_memory(pieces, tmp_path):
    published, kinds = Published.of(pieces(), SAMPLED), [(0, 10**6), (2 * 10**6, 10**6), None]
    owns = [kind and UnitDecoding(*kind) for kind in kinds] * 16
    units = [prompt_bundle([5, 6, n % 5], 3, n, own) for n, own in enumerate(owns)]
    ample, expected = answered(published, units, tmp_path)
    tight, outputs = answered(published, units, tmp_path, free=ample["weights_bytes"] // 2)
    assert tight["rows"] < ample["rows"]
    assert list(map(draft_of, outputs)) == list(map(draft_of, expected))
    assert distance(published, units, outputs) < HALF_TOLERANCE


def test_a_draft_within_the_gap_is_kept_in_a_group(tmp_path):
    published = Published.of(write_built(tmp_path / "model", twins=1e-3, vocabulary=258))
    units = short_prompts(20, limit=1)[::3]
    _, outputs = answered(published, units, tmp_path)
    twins = [(np.frombuffer(draft_of(one), np.int32) + 1).tobytes() for one in outputs]
    checks = [with_draft(*each, 2_000) for each in zip(units, twins, strict=True)]
    assert list(map(draft_of, answered(published, checks, tmp_path)[1])) == twins


def test_schemas_and_choices_download_no_row(pieces, tmp_path):
    published, units = Published.of(pieces(), Decoding(30, (END,)), masks()), with_masks(70)
    found, outputs = answered(published, units, tmp_path)
    assert found["downloaded"] < 100 * found["tokens"]
    assert distance(published, units, outputs) < HALF_TOLERANCE


def test_the_device_answers_each_query_as_the_host_does():
    assert in_pytorch("reductions.py", DEVICE).split() == ["True"] * 4
