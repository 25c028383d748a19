"""A task's rows on real nodes, beside two tabs that agree on wrong outputs."""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet import Client
from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.e2e import local
from tests.e2e.tabs.gateway import project, scripted_tabs
from tests.support.jobs.publisher import DOUBLE
from tests.tasks.tiny import text_model, tokens_of, unit, write

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

HONEST = onnx_compute()
WORDS = np.array(["red", "green", "blue", "cat", "dog"])


def open_birds(tmp_path_factory):
    with project(tmp_path_factory.mktemp("rows")) as found:
        model = text_model(found.folder / "model")
        found.model = write(model, {"config.json": {"max_position_embeddings": 512}})
        yield found


birds = pytest.fixture(open_birds, scope="module", name="birds")
own_birds = pytest.fixture(open_birds, name="own_birds")


def embed(birds, cheat, seed):
    """Embed 100 long and 2,000 short distinct texts; return the bound and the wrong rows' count."""
    chance, bounds = np.random.default_rng(seed), []
    texts = [" ".join(chance.choice(WORDS, 500)) for _ in range(100)]
    texts += map(" ".join, chance.permutation([*product(WORDS, repeat=5)])[:2_000])
    client = Client(data_dir=birds.gateway.data_dir, network=birds.network.network_file)
    addresses = [f"11.{seed}.{n}.1" for n in range(2)]
    with scripted_tabs(birds, [cheat, cheat], addresses), client:
        vectors = client.embed(
            birds.model, texts, progress=False, resume=False, on_bound=bounds.append
        )
    right = np.array([unit(tokens_of(text).mean(0)) for text in texts])
    return bounds[0], int((~np.isclose(vectors, right, atol=1e-4)).any(axis=1).sum())


def spoiling(change):
    """A tab that changes the vectors of the first large unit that it sees."""
    chosen = []

    def compute(model, inputs):
        outputs = HONEST(model, inputs)
        (vectors,) = decode_bundle(outputs, len(outputs))
        if vectors.shape[0] > 100 and not chosen:
            chosen.append(bytes(inputs))
        return encode_bundle((change(vectors),)) if bytes(inputs) in chosen else outputs

    return compute


@pytest.mark.long
def test_honest_tabs_get_the_bound_of_as_many_single_items(own_birds, tmp_path):
    bound, wrong = embed(own_birds, HONEST, 1)
    assert (wrong, bound.rows, bound.wrong, bound.wrong_share_max) == (0, 2_100, 0, 0.0096)
    assert bound.executed < bound.units / 4, "the tabs computed it"
    assert "of 2,100 rows re-executed here, none wrong" in bound.sentence

    (job,) = local.own_jobs(own_birds.gateway.client)
    assert job["rows"] == {"total": 2_100, "computed": 2_100, "settled": 2_100}
    assert job["basis"]["settled"] == job["units"] < 100
    folder, node = tmp_path / "results", own_birds.gateway
    local.document("job", "results", job["id"], "--output", folder, "--data-dir", node.data_dir)
    verified = local.document("verify", folder, "--publisher", job["publisher"])
    assert (verified["format"], verified["basis"]) == (4, job["basis"])
    assert json.loads(Path(folder, "report.json").read_text())["basis"]["rows"]["settled"] == 2_100


def test_a_lie_on_one_large_unit_is_found(birds):
    bound, wrong = embed(birds, spoiling(lambda one: replace(one, data=bytes(len(one.data)))), 2)
    assert (wrong, bound.wrong, bound.rows) == (0, 1, 2_100)


@pytest.mark.long
def test_an_output_with_one_vector_is_computed_again(birds):
    short = spoiling(lambda one: replace(one, shape=(1, 4), data=one.data[:16]))
    bound, wrong = embed(birds, short, 3)
    assert (wrong, bound.wrong, bound.rows) == (0, 1, 2_100)


@pytest.mark.long
@pytest.mark.parametrize(("terms", "most"), [({}, 0.01), ({"max_wrong": 0.05}, 0.05)])
def test_a_map_of_several_jobs_has_one_bound_and_one_budget(birds, monkeypatch, terms, most):
    monkeypatch.setattr("p2pfleet.api.submit_batcher.UNITS_MAX", 400)
    items = [np.full((1, 2), n, np.float32) for n in range(2_000)]
    client = Client(data_dir=birds.gateway.data_dir, network=birds.network.network_file)
    with scripted_tabs(birds, [HONEST, HONEST]), client:
        futures = client.map(DOUBLE, items, batch=50, **terms)
        assert [one.result()["y"][0, 0] for one in futures] == list(range(0, 4_000, 2))
    bound = futures.error_bound()
    assert (bound.units, bound.jobs) == (2_000, 5)
    assert 0.6 * most < bound.wrong_share_max <= most
    assert bound.executed < (130 if terms else 400), "five jobs of their own take 430 or 2,000"
