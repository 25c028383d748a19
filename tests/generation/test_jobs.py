"""Generation jobs on real nodes and sandboxes, with honest volunteers and a cheat."""

from __future__ import annotations

import pytest

from p2pfleet.tables.inputs import arrays_from_bundle
from tests.e2e.local import document, finished
from tests.e2e.small_network import small_network
from tests.generation import masked
from tests.generation.networks import answers, outputs, publish, volunteer
from tests.generation.tiny import Plain, decoder
from tests.support.generation.jobs import (
    DECODING,
    MASKED,
    PROMPTS,
    paused,
    penalised,
    staged,
)

pytestmark = pytest.mark.e2e

GAP = DECODING.gap_ppm / 10**6


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small_network(tmp_path_factory.mktemp("generation")) as network:
        for role in ("honest", "honest", "cheat"):
            volunteer(network, role)
        yield network


def plain(model):
    return [Plain(model).greedy(prompt, DECODING.max_tokens) for prompt in PROMPTS]


@pytest.mark.parametrize(
    ("how", "terms"),
    [
        ({"layout": "genai"}, {"private": True, "audit": 1.0, "batch": 4}),
        ({"dynamic": True}, {}),
    ],
)
def test_answers_equal_plain_onnxruntime_and_verify(net, tmp_path, how, terms):
    model, before = decoder(**how), net.records()
    job = publish(net, model, PROMPTS, DECODING, name="honest", **terms)
    over = finished(net.owner.client, job)
    assert (over["settled"], over["basis"]["wrong"], over["basis"]["near"]) == (6, 0, 0)
    assert answers(net, job, 6) == plain(model)
    assert penalised(net, before) == []
    net.owner.client.call("results", job=job, output=str(tmp_path / "results"))
    publisher = net.owner.client.call("ping")["peer"]
    assert document("verify", tmp_path / "results", "--publisher", publisher)["verified"]


@pytest.mark.parametrize(
    ("cheat", "batch"),
    [("changed-token", 1), ("early-stop", 3), ("quantised-copy", 3), ("no-check", 1)],
)
def test_a_cheat_is_caught(net, cheat, batch):
    """The cheat writes every draft, or, to vote without checking, waits for an encrypted one."""
    (one, _, crook), before = net.volunteers, net.records()
    order = (one, crook) if cheat == "no-check" else (crook, one)
    found = staged(net, decoder(), *order, name=cheat, private=cheat == "no-check", batch=batch)
    assert found == plain(decoder())
    assert penalised(net, before) == [crook]


def test_a_token_within_the_gap_passes_the_audit(net):
    """What a cheat can still do: choose between tied tokens."""
    model, before = decoder(twins=GAP / 2), net.records()
    terms = {"name": "changed-token", "model_class": "ties", "quorum": 1, "audit": 1.0}
    with paused(*net.volunteers[:2]):
        job = publish(net, model, PROMPTS, DECODING, batch=3, **terms)
        assert finished(net.owner.client, job)["basis"]["executed"] == 6
    assert answers(net, job, 6) == [[*tokens[:-1], tokens[-1] + 1] for tokens in plain(model)]
    assert penalised(net, before) == []


@pytest.mark.parametrize(("gaps", "caught", "batch"), [(1.5, False, 1), (2.5, True, 3)])
def test_the_publisher_penalises_only_beyond_twice_the_gap(net, gaps, caught, batch):
    """Checkers reject the changed token in both cases, so the publisher sees two answers."""
    (one, _, crook), before = net.volunteers, net.records()
    staged(net, decoder(twins=gaps * GAP), crook, one, name="changed-token", audit=1.0, batch=batch)
    assert penalised(net, before) == [crook] * caught


def under(mask, prompt, version=1):
    """Return the tokens that the tiny decoder should answer under one of ``masked``'s masks."""
    model = Plain(decoder())
    if mask == masked.CHOSEN:
        rule = masked.probabilities if version == 1 else masked.whole_probabilities
        choice = masked.CHOICES[rule(model, prompt)[: len(masked.CHOICES)].argmax()]
        return [*masked.spelled(choice), masked.ENDS[0]]
    if mask == masked.JSON:
        return masked.greedy_json(model, prompt, version)
    return model.greedy(prompt, MASKED.max_tokens, masked.ENDS)


@pytest.mark.parametrize(
    "terms",
    [{"private": True, "batch": 3}, pytest.param({"tolerance": False}, marks=pytest.mark.long)],
)
def test_a_job_with_several_masks_gives_their_answers_and_verifies(net, tmp_path, terms):
    masks, before = [masked.JSON, masked.CHOSEN, None] * 2, net.records()
    job = publish(net, decoder(), PROMPTS, MASKED, masks, name="honest", audit=1.0, **terms)
    over = finished(net.owner.client, job)
    assert (over["settled"], over["basis"]["wrong"], over["basis"]["near"]) == (6, 0, 0)
    assert over["volunteers"] >= 2
    assert answers(net, job, 6) == list(map(under, masks, PROMPTS, strict=False))
    found = arrays_from_bundle(outputs(net, job, 6)[1], 2**20)["probabilities"]
    assert found == pytest.approx(masked.probabilities(Plain(decoder()), PROMPTS[1]), abs=1e-5)
    assert penalised(net, before) == []
    net.owner.client.call("results", job=job, output=str(tmp_path / "results"))
    publisher = net.owner.client.call("ping")["peer"]
    assert document("verify", tmp_path / "results", "--publisher", publisher)["verified"]


@pytest.mark.parametrize(
    ("cheat", "mask"),
    [
        ("no-mask", masked.JSON),
        pytest.param("quantised-copy-with-masks", masked.JSON, marks=pytest.mark.long),
        pytest.param("false-probabilities", masked.CHOSEN, marks=pytest.mark.long),
    ],
)
def test_a_cheat_is_caught_under_a_mask(net, cheat, mask):
    (one, _, crook), before = net.volunteers, net.records()
    found = staged(net, decoder(), crook, one, MASKED, name=cheat, masks=[mask] * len(PROMPTS))
    assert found == [under(mask, prompt) for prompt in PROMPTS]
    assert penalised(net, before) == [crook]


@pytest.mark.parametrize(
    ("cheat", "mask"),
    [
        ("changed-run", masked.JSON),
        ("unread-run", masked.JSON),
        ("false-probabilities", masked.CHOSEN),
        ("false-share", masked.CHOSEN),
    ],
)
def test_a_cheat_on_a_forced_run_or_a_whole_choice_is_caught(net, cheat, mask):
    (one, _, crook), before = net.volunteers, net.records()
    terms = {"name": cheat, "masks": [mask] * len(PROMPTS), "version": 2, "audit": 1.0}
    found = staged(net, decoder("genai"), crook, one, MASKED, **terms)
    assert found == [under(mask, prompt, 2) for prompt in PROMPTS]
    assert penalised(net, before) == [crook]


def test_a_slightly_false_share_is_replaced_without_a_penalty(net):
    terms, before = (
        {"name": "near-share", "model_class": "near", "quorum": 1, "audit": 1.0},
        net.records(),
    )
    with paused(*net.volunteers[:2]):
        job = publish(net, decoder("genai"), PROMPTS[:1], MASKED, [masked.CHOSEN], 2, **terms)
        basis = finished(net.owner.client, job)["basis"]
        assert basis["wrong"] == 1
    found = arrays_from_bundle(outputs(net, job, 1)[0], 2**20)["probabilities"]
    assert found == pytest.approx(
        masked.whole_probabilities(Plain(decoder()), PROMPTS[0]), abs=5e-3
    )
    assert penalised(net, before) == []
