"""``p2pfleet generate`` and ``Client.generate`` on real nodes, with the tiny decoder."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from onnx import load_model, numpy_helper

from p2pfleet import Client, JobWarning
from tests.e2e.local import p2pfleet
from tests.generation.tiny import decoder
from tests.generation.tiny_model import END, TEMPLATE, chat, expected, tokenizer, write_model
from tests.support.cli.machine import printed
from tests.support.e2e.jobs import JARGON, script
from tests.support.generation.command import lines, model, net, succeed

__all__ = ["model", "net"]

pytestmark = pytest.mark.e2e

PROMPTS = ("Hello", "Why is the sky blue?", "Grüß dich")


@pytest.mark.long
def test_a_detached_batch_gives_text_without_the_model_and_verifies(net, model):
    requests = (
        {"custom_id": text, "body": {"messages": [{"role": "user", "content": text}]}}
        for text in PROMPTS
    )
    Path("in.jsonl").write_text("\n".join(map(json.dumps, requests)))
    wanted = {text: tokenizer().decode(expected(model, text, 12)) for text in PROMPTS}
    options = ("--max-tokens", "12", "--network", net.network)
    job = succeed("generate", "tiny", "in.jsonl", *options, "--detach").stdout.split()[0]
    shutil.rmtree(model)
    succeed("job", "watch", job, *options[2:])
    for output in ("out.jsonl", "proof"):
        succeed("job", "results", job, "--output", output, *options[2:])
    assert wanted == {
        line["custom_id"]: line["response"]["body"]["choices"][0]["message"]["content"]
        for line in lines("out.jsonl")
    }
    succeed("verify", "proof")
    succeed("verify", "out.jsonl")


@pytest.mark.long
@pytest.mark.parametrize(("batch", "budget"), [("1", "2"), ("2", "4")])
def test_a_retry_completes_the_answers_of_a_table(net, model, batch, budget):
    Path("in.csv").write_text("\n".join(["prompt", *PROMPTS]), "utf-8")
    network = ("--network", net.network)
    options = ("--max-tokens", "8", "--batch", batch, "--budget", budget, "--quorum", "2")
    first = p2pfleet("generate", "tiny", "in.csv", *options, *network)
    assert None in [row["answer"] for row in lines("in-answers.jsonl")], first.stderr
    succeed(
        "job", "retry", printed(first.stderr, "job retry")[2], "--output", "all.jsonl", *network
    )
    succeed("verify", "all.jsonl")
    assert [(row["prompt"], row["answer"]) for row in lines("all.jsonl")] == [
        (text, tokenizer().decode(expected(model, text, 8))) for text in PROMPTS
    ]


def test_local_shows_tokens_a_second():
    Path("in.txt").write_text("Hello\n")
    options = ("--max-tokens", "4", "--n", "2", "--stop", "one", "--stop", "two", "--local")
    done = succeed("generate", "tiny", "in.txt", *options)
    assert "tokens/s" in done.stderr
    assert "2 of 2 rows done" in done.stderr, "one prompt, with a row for each answer"
    assert not JARGON.search(done.stdout + done.stderr)
    assert [row["completion_tokens"] for row in lines("in-answers.jsonl")] == [4, 4]


def test_a_second_local_command_reuses_what_it_knows_of_an_unchanged_model(model, monkeypatch):
    monkeypatch.setenv("P2PFLEET_LOCAL_DIR", str(cache := Path("cache").absolute()))

    def answers(prompt):
        Path("in.txt").write_text(prompt)
        output = f"{len(os.listdir())}.jsonl"
        succeed("generate", "tiny", "in.txt", "--max-tokens", "6", "--local", "--output", output)
        return [row["answer"] for row in lines(output)]

    def stored():
        files = (*cache.rglob("model-cache/*"), *cache.rglob("trials.json"))
        return {one.name: one.stat().st_mtime_ns for one in files}

    (onnx := model / "model.onnx").write_bytes(decoder("genai", vocabulary=END + 1))
    answers("A far longer prompt than the one of the later commands")
    before, first = stored(), answers("Hello")
    assert {"model-key", "packed-tokenizer", "trials.json"} < before.keys()
    assert stored() == before
    assert first == [tokenizer().decode(expected(model, "Hello", 6))]

    graph = load_model(onnx)
    for tensor in (one for one in graph.graph.initializer if one.dims[-1:] == [END + 1]):
        tensor.raw_data = (-numpy_helper.to_array(tensor)).tobytes()
    times, size = (onnx.stat().st_mtime_ns,) * 2, onnx.stat().st_size
    onnx.write_bytes(graph.SerializeToString())
    os.utime(onnx, ns=times)
    assert onnx.stat().st_size == size
    assert answers("Hello") != first


def test_the_example_outvotes_its_liar(model, tmp_path):
    write_model(model, TEMPLATE.replace("{{ eos_token }}", "<|end|>"))
    options = ("--model", model, "--nodes", "3", "--output", tmp_path / "answers")
    code, document, said = script("generate", "run.py", *PROMPTS, *options)
    assert (code, document["ok"]) == (0, True), said
    assert [row["answer"] for row in document["answers"]] == [
        tokenizer().decode(expected(model, text, 24)) for text in PROMPTS
    ]


def test_the_client_answers_in_order_and_samples_by_seed(net, model, capsys):
    ends = (expected(model, PROMPTS[0], 3)[-1],)
    write_model(model, ends=ends)
    with Client(net.network) as client:
        with pytest.warns(JobWarning, match="1 of 4 rows"):
            *answers, empty = client.generate(model, [*PROMPTS, ""], max_tokens=8, progress=True)
        told = capsys.readouterr().err
        assert " of 3 prompts computed" in told
        assert not JARGON.search(told)
        sampled = [
            client.generate(model, ["a", "a"], max_tokens=8, temperature=2, top_p=0.95, seed=seed)
            for seed in (1, 1, 2)
        ]
    assert [list(one.tokens) for one in answers] == [expected(model, p, 8, ends) for p in PROMPTS]
    first = answers[0]
    assert (first.text, first.finish_reason) == (tokenizer().decode(first.tokens[:-1]), "stop")
    assert first.prompt_tokens == len(chat("user Hello"))
    assert (empty.text, empty.error) == (None, "the text is empty")
    assert sampled[0] == sampled[1] != sampled[2]
    assert sampled[0][0].tokens != sampled[0][1].tokens


@pytest.mark.long
def test_volunteers_sample_each_request_as_it_asks_and_end_at_its_stop_string(net, model):
    tokens = expected(model, "Hello", 24)
    at = next(at for at in range(2, 20) if tokenizer().decode([tokens[at]]).isalnum())
    stop = tokenizer().decode([tokens[at]])
    bodies = {"stop": stop}, {"temperature": 2, "n": 2}, {}
    requests = (
        {"custom_id": at, "body": {"messages": [{"role": "user", "content": "Hello"}], **body}}
        for at, body in enumerate(bodies)
    )
    Path("in.jsonl").write_text("\n".join(map(json.dumps, requests)))
    with Client(net.network) as client:
        cut, one, two, whole = client.generate(model, Path("in.jsonl"), max_tokens=24)
    assert list(whole.tokens) == tokens
    assert (cut.text, cut.finish_reason) == (whole.text.partition(stop)[0], "stop")
    assert list(cut.tokens) == tokens[: tokens.index(tokens[at]) + 1]
    assert (one.custom_id, two.custom_id) == ("1", "1")
    assert len({one.tokens, two.tokens, whole.tokens}) == 3
