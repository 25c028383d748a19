"""Prepare prompts as a task, and turn answers into its results."""

from __future__ import annotations

import json
import tempfile
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tables.outputs.joined import joined_table, write_joined
from p2pfleet.tables.outputs.result_rows import JobInputs
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task, task_results
from tests.generation.tiny_model import END, tokenizer, write_model

HELLO = [{"role": "user", "content": "Hello"}]


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_model(tmp_path / "tiny")


def prepare(source, **options):
    return prepare_task(Generate(**options), "tiny", source, Path(tempfile.mkdtemp(dir=".")))


def units(prepared, name="prompt"):
    bundles = dict(read_bundles(prepared.inputs)).values()
    found = (arrays_from_bundle(one, len(one)).get(name) for one in bundles)
    return [None if one is None else one.tolist() for one in found]


def errors(prepared):
    return [error for rows in read_row_index(prepared.rows) for error in rows.errors.to_pylist()]


def batch_file(*bodies, **fields):
    lines = (
        {"custom_id": f"request-{number}", "method": "POST", "url": "/v1/chat/completions",
         "body": {"model": "gpt-4o-mini", "messages": HELLO, **body}, **fields}
        for number, body in enumerate(bodies, 1)
    )  # fmt: skip
    Path("batch.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return Path("batch.jsonl")


def answer(text, *end):
    return {"tokens": np.array([*tokenizer().encode(text).ids, *end], np.int32)}


def inputs(count, index):
    return JobInputs(count, row_index=index, task=task_results(next(read_row_index(index)).task))


def results(prepared, *answers):
    job = inputs(prepared.units, prepared.rows)
    return joined_table(Path(), list(enumerate(answers)), job).to_pylist()


def responses(prepared, *answers):
    job = inputs(prepared.units, prepared.rows)
    write_joined(Path("out.jsonl"), "jsonl", list(enumerate(answers)), False, job)
    return [json.loads(line) for line in Path("out.jsonl").read_text().splitlines()]


def chosen(text, *shares):
    return answer(text, END) | {"probabilities": np.float32(shares)}


CORPUS = [
    json.dumps(
        {"rating": n, "tags": ["café", "日本語 😀"], "why": f'a "b" {n / 7}\n', "on": None},
        ensure_ascii=n % 3 == 0,
        indent=n % 2 * 2 or None,
    )
    for n in range(30)
]


@cache
def trained(kind):
    """Return a tokenizer as GPT-2 and Qwen have it, or as Llama 2 and Gemma do."""
    found, special = Tokenizer(models.BPE(byte_fallback=kind != "bytes")), ["</s>", '"}']
    if kind == "bytes":
        found.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        found.decoder, alphabet = decoders.ByteLevel(), pre_tokenizers.ByteLevel.alphabet()
    else:
        found.normalizer = normalizers.Sequence(
            [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        )
        steps = decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()
        found.decoder, alphabet = decoders.Sequence([*steps, decoders.Strip(" ", 1, 0)]), []
        special += [f"<0x{byte:02X}>" for byte in range(256)]
    trainer = trainers.BpeTrainer(
        vocab_size=400, special_tokens=special, initial_alphabet=alphabet, show_progress=False
    )
    found.train_from_iterator(CORPUS, trainer)
    spec = json.loads(found.to_str())
    spec["added_tokens"] = spec["added_tokens"][:2]
    found = Tokenizer.from_str(json.dumps(spec))
    found.add_tokens(["</think>"])
    found.encode_special_tokens = True
    return found
