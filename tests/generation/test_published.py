"""``Client.generate`` with the exports of a published model, against independent references."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import onnx
import pytest

from p2pfleet import Client
from tests.generation.classes import TASKS, TOPICS
from tests.generation.exports import MODEL, exported, tools
from tests.generation.tiny import Plain

pytestmark = [pytest.mark.long, pytest.mark.e2e]

TOKENS = 64
TIE = 1e-3
PROMPTS = [
    TASKS[(number + shift) % len(TASKS)].format(topic)
    for shift in (0, 2)
    for number, topic in enumerate(TOPICS)
]


@pytest.fixture(scope="module")
def expected():
    script = Path(__file__).with_name("reference.py")
    command = [tools() / "python", script, "transformers", MODEL, str(TOKENS)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    printed = subprocess.check_output(command, input=json.dumps(PROMPTS).encode(), env=environment)
    return json.loads(printed)


@pytest.fixture
def client():
    with Client.local(2) as client:
        yield client


@pytest.mark.parametrize("kind", ["optimum", "genai"])
def test_float32_gives_the_tokens_of_transformers_except_at_ties(client, expected, kind):
    answers = client.generate(exported(kind), PROMPTS, max_tokens=TOKENS, progress=True)
    assert len(answers) == 32
    ties = 0
    for text, ours, theirs in zip(PROMPTS, answers, expected, strict=True):
        assert ours.prompt_tokens == len(theirs["prompt"])
        if list(ours.tokens) == theirs["tokens"]:
            assert ours.text == theirs["text"]
            continue
        pairs = zip(ours.tokens, theirs["tokens"], strict=False)
        at = next(at for at, (one, other) in enumerate(pairs) if one != other)
        print(f"{text!r}, token {at}: {theirs['best'][at]} are {theirs['gaps'][at]:.1e} apart")
        assert ours.tokens[at] == theirs["best"][at][1]
        assert theirs["gaps"][at] < TIE
        ties += 1
    closest = min(gap for one in expected for gap in one["gaps"][: len(one["tokens"])])
    tokens = sum(one.completion_tokens for one in answers)
    print(f"{tokens} tokens; {ties} answers part at a tie; the closest choice is {closest:.1e}")


@pytest.mark.parametrize(("level", "terms"), [(1, {}), (4, {"exact": True})])
def test_the_4_bit_export_gives_the_tokens_of_plain_onnxruntime(client, expected, level, terms):
    folder, some = exported("genai-int4"), slice(0, 4)
    answers = client.generate(folder, PROMPTS[some], max_tokens=TOKENS, progress=True, **terms)
    model = onnx.load(folder / "model.onnx")
    for attribute in (one for node in model.graph.node for one in node.attribute):
        if attribute.name == "accuracy_level":
            attribute.i = level
    plain = Plain(model.SerializeToString(), head_size=64)
    wanted = [plain.greedy(one["prompt"], TOKENS, (2,)) for one in expected[some]]
    assert [list(one.tokens) for one in answers] == wanted
    print(f"{sum(map(len, wanted))} tokens; the first answer: {answers[0].text!r}")
