"""SmolLM2 labels real reviews under a schema, on volunteers of two numeric classes.

    pytest -s -m long tests/generation/test_labelled_reviews.py

The texts are 200 sentences of the sentence polarity dataset v1.0 (Bo Pang and Lillian Lee, "Seeing
stars", ACL 2005), as gensim ships them. ``P2PFLEET_TEST_TEXTS`` sets a lower number.
"""

from __future__ import annotations

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import jsonschema
import outlines_core
import pytest

from p2pfleet import Client
from p2pfleet.tasks.masks.schema import schema_regex
from tests.e2e.local import document
from tests.e2e.small_network import small_network
from tests.generation.exports import MODEL, tools
from tests.generation.networks import volunteer
from tests.support.generation.jobs import paused, penalised
from tests.support.generation.reviews import COUNT, PROMPT, SCHEMA, reviews
from tests.support.models.processors import (
    here,
    older_cpu,  # noqa: F401
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.e2e, here]

TIE = 1e-3
CHOICES = ["good", "very good", "very bad", "bad", "1", "10"]
QUESTION = "Film review: {}\nHow is the film?"


def library(folder, **request):
    (folder / "outlines_core").symlink_to(Path(outlines_core.__file__).parent)
    command = [tools() / "python", Path(__file__).with_name("masked_reference.py"), MODEL]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(folder)}
    printed = subprocess.check_output(command, input=json.dumps(request).encode(), env=environment)
    return json.loads(printed)


@pytest.fixture(scope="module")
def net(tmp_path_factory, older_cpu):  # noqa: F811
    with small_network(tmp_path_factory.mktemp("net")) as network:
        volunteer(network)
        volunteer(network, package=older_cpu)
        assert len({peer["numeric_class"] for peer in network.owner.client.call("peers")}) == 2
        yield network


def generate(net, prompts, precision, **options):
    with Client(net.folder / "network.toml", net.owner.data_dir, quorum=2, own_cores=0) as client:
        return client.generate(
            f"hf:{MODEL}", prompts, precision=precision, install_converter=True, hint=False,
            resume=False, **options,
        )  # fmt: skip


@cache
def labels(net, precision, choices=()):
    """Return the answers, each of which both volunteers have voted for."""
    before, prompts = net.records(), [PROMPT.format(text) for text in reviews()]
    form = {"choices": choices} if choices else {"schema": SCHEMA}
    answers = generate(net, prompts, precision, **form, max_tokens=48, batch=1)
    assert len(answers) == COUNT
    for one in answers:
        assert one.error is None
        jsonschema.validate(
            one.text if choices else json.loads(one.text),
            {"enum": [*choices]} if choices else SCHEMA,
        )

    def voted():
        now = net.records()
        pairs = [(now.get(v.peer, (0, 0)), before.get(v.peer, (0, 0))) for v in net.volunteers[:2]]
        return all(new[0] - old[0] >= COUNT for new, old in pairs)

    wait_until("both have agreed on every answer", voted)
    assert penalised(net, before) == []
    return answers


def test_float32_equals_transformers_under_the_same_mask(net, tmp_path):
    answers, prompts = labels(net, "float32"), [PROMPT.format(text) for text in reviews()]
    tokens = [one.tokens for one in answers]
    expected = library(tmp_path, regex=schema_regex(SCHEMA), prompts=prompts, answers=tokens)
    for ours, theirs in zip(answers, expected, strict=True):
        assert ours.prompt_tokens == theirs["prompt"]
        assert max(theirs["gaps"]) < TIE


@pytest.mark.parametrize(
    ("options", "relative", "absolute"), [({}, 5e-3, 5e-3), ({"temperature": 1e-3}, 1e-3, 2e-4)]
)
def test_the_probabilities_of_choices_equal_those_of_transformers(
    net, tmp_path, options, relative, absolute
):
    """Only greedy decoding skips spellings."""
    before, prompts = net.records(), [QUESTION.format(text) for text in reviews()[:4]]
    answers = generate(net, prompts, "float32", choices=CHOICES, **options)
    expected = library(tmp_path, prompts=prompts, choices=CHOICES)
    for ours, (*theirs, share) in zip(answers, expected, strict=True):
        assert ours.choices_share == pytest.approx(share, rel=relative)
        assert ours.probabilities == pytest.approx(
            dict(zip(CHOICES, theirs, strict=True)), abs=absolute
        )
        assert ours.text == CHOICES[theirs.index(max(theirs))]
    assert penalised(net, before) == []


@pytest.mark.parametrize("precision", ["int8", "int4"])
def test_two_classes_agree_on_rounded_weights(net, precision):
    pairs = list(zip(labels(net, precision), labels(net, "float32"), strict=True))
    equal = {
        key: sum(a.parsed[key] == b.parsed[key] for a, b in pairs) for key in SCHEMA["required"]
    }
    print(f"\n{precision}: {COUNT} valid, nobody penalised; equal to float32: {equal}")


@pytest.mark.filterwarnings("ignore:.*the choices hold less")
def test_two_classes_agree_on_choices(net):
    assert all(one.probabilities for one in labels(net, "int8", tuple(CHOICES)))


@pytest.mark.parametrize("cheat", ["no-mask", "other-precision"])
def test_a_cheat_is_caught(net, cheat, tmp_path, monkeypatch):
    """The job is in int8. The second cheat computes it in int4."""
    if cheat == "other-precision":
        document("convert", f"hf:{MODEL}", tmp_path / "int4", "--precision", "int4", "--yes")
        monkeypatch.setenv("P2PFLEET_TEST_COPY", str(tmp_path / "int4" / "model.onnx"))
    right, prompts = labels(net, "int8")[:2], [PROMPT.format(text) for text in reviews()[:2]]
    crook, before = volunteer(net, "cheat"), net.records()
    with ThreadPoolExecutor(1) as pool, paused(*net.volunteers[2:-1]):
        with paused(net.volunteers[1]):
            job = pool.submit(
                generate, net, prompts, "int8", schema=SCHEMA, max_tokens=48, model_class=cheat
            )
            wait_until("somebody is penalised", lambda: job.done() or penalised(net, before), 600)
        assert [one.parsed for one in job.result()] == [one.parsed for one in right]
    assert penalised(net, before) == [crook]
