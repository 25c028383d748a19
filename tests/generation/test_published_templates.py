"""The thinking switch of a published chat template, beside transformers."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.generation.exports import tools
from tests.support.generation.prompts import model, prepare, units  # noqa: F401

pytestmark = pytest.mark.long

REFERENCE = """
import json, sys
from transformers import AutoTokenizer

name, folder, talks = json.load(sys.stdin)
tokenizer = AutoTokenizer.from_pretrained(name)
tokenizer.save_pretrained(folder)
options = {"add_generation_prompt": True, "return_dict": False}
switches = {}, {"enable_thinking": True}, {"enable_thinking": False}
print(json.dumps([tokenizer.apply_chat_template(talks, **options, **one) for one in switches]))
"""
HELLO = {"role": "user", "content": "Is 007 prime?"}
TALKS = [[HELLO], [{"role": "system", "content": "Be brief."}, HELLO]]


def test_smollm3_gets_the_tokens_of_transformers(model):  # noqa: F811
    given = json.dumps(["HuggingFaceTB/SmolLM3-3B", str(model), TALKS]).encode()
    printed = subprocess.check_output([tools() / "python", "-c", REFERENCE], input=given)
    usual, on, off = json.loads(printed)
    assert usual == on != off
    assert [units(prepare(TALKS, think=one)) for one in (None, True, False)] == [usual, on, off]
    assert units(prepare(TALKS, choices="yes,no", hint=False)) == off
