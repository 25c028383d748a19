"""The tiny decoder as a published model: a folder with a tokenizer and a chat template."""

from __future__ import annotations

import json
from functools import lru_cache

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from tests.generation.tiny import POSITIONS, Plain, decoder

SPECIAL = ("<|start|>", "<|end|>")
START, END = 256, 257
TEMPLATE = """{% for message in messages %}
<|start|>{{ message.role }} {{ message['content'] }}{{ eos_token }}{% endfor %}
{% if add_generation_prompt %}<|start|>assistant {% endif %}
"""


def tokenizer():
    """Return a tokenizer with one token for each byte."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    found = Tokenizer(models.BPE({char: number for number, char in enumerate(alphabet)}, []))
    found.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    found.decoder = decoders.ByteLevel()
    found.add_special_tokens(list(SPECIAL))
    return found


def write_model(folder, template=TEMPLATE, ends=(END,), context=POSITIONS):
    folder.mkdir(exist_ok=True)
    (folder / "model.onnx").write_bytes(decoder(vocabulary=END + 1))
    tokenizer().save(str(folder / "tokenizer.json"))
    for name, content in {
        "config": {"max_position_embeddings": context},
        "generation_config": {"eos_token_id": list(ends)},
        "tokenizer_config": {"chat_template": template, "eos_token": {"content": SPECIAL[1]}},
    }.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    return folder


def chat(*messages):
    """Return the tokens that ``TEMPLATE`` should give for messages such as ``"user Hello"``."""
    text = "".join(f"<|start|>{message}<|end|>" for message in messages)
    return tokenizer().encode(f"{text}<|start|>assistant ").ids


def expected(folder, prompt, max_tokens, ends=(END,)):
    """Return the tokens that plain onnxruntime answers to the text ``prompt``."""
    return list(_answer((folder / "model.onnx").read_bytes(), prompt, max_tokens, tuple(ends)))


@lru_cache(maxsize=1024)
def _answer(model, prompt, max_tokens, ends):
    return Plain(model).greedy(chat(f"user {prompt}"), max_tokens, ends)
