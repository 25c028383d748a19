"""OpenAI batch files for ``/v1/embeddings``, in and out."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import numpy as np
import pytest
from openai.types import CreateEmbeddingResponse

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models.local_model import LocalModel
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tables.outputs.joined import write_joined
from p2pfleet.tables.outputs.result_rows import JobInputs
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import task_results
from tests.support.jobs.task_inputs import batch_file
from tests.tasks.tiny import run, text_model, tokens_of, unit


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return text_model(tmp_path / "model")


def responses(outcome, change=lambda vectors: vectors):
    local, index = LocalModel(outcome.files.model.read_bytes()), outcome.files.rows
    vectors = (change(local.run(arrays)["embedding"]) for arrays in outcome.units)
    outputs = [(at, {"embedding": one}) for at, one in enumerate(vectors)]
    job = JobInputs(
        len(outputs), row_index=index, task=task_results(next(read_row_index(index)).task)
    )
    write_joined(Path("out.jsonl"), "jsonl", outputs, False, job)
    return [json.loads(line) for line in Path("out.jsonl").read_text().splitlines()]


def vector(text):
    return pytest.approx(unit(tokens_of(text).mean(0)), abs=1e-6)


def test_each_request_gets_the_vectors_of_its_input(model):
    many = ["cat", "dog dog"] * 150
    file = batch_file(
        {"model": "text-embedding-3-small", "input": "blue", "dimensions": 4},
        {"input": many, "encoding_format": "float"},
        {"input": ["green"], "encoding_format": "base64"},
        {"input": ["cat", ""]},
        {"input": [[5, 6]]},
        {"input": []},
    )
    outcome = run(Embed(), model, file)
    assert outcome.columns[2] == {"custom_id": "red cat 1", "index": 1, "prompt_tokens": 4}
    assert "row 4: the text is empty" in outcome.files.warnings[0]
    lines = responses(outcome)
    assert [line["custom_id"] for line in lines] == [f"red cat {number}" for number in range(6)]
    *plain, packed = (line["response"]["body"] for line in lines[:3])
    one, all_ = (CreateEmbeddingResponse.model_validate(body, strict=True) for body in plain)
    assert [each.embedding for each in one.data] == [vector("blue")]
    assert [(each.index, each.embedding) for each in all_.data] == list(
        enumerate(map(vector, many))
    )
    assert (one.usage.prompt_tokens, all_.usage.total_tokens) == (3, 150 * 7)
    assert np.frombuffer(base64.b64decode(packed["data"][0]["embedding"]), "<f4") == vector("green")
    for line, said in zip(lines[3:], ("empty", "token ids", "0 texts"), strict=True):
        assert (line["response"], line["error"]["code"]) == (None, "invalid_request")
        assert said in line["error"]["message"]
    assert "finite" in responses(outcome, lambda one: one * np.nan)[0]["error"]["message"]


@pytest.mark.parametrize(
    ("task", "body", "url", "said"),
    [
        (Embed(), {"dimensions": 2}, "/v1/embeddings", "dimensions in request 1 .* gives 4"),
        (Embed(), {"encoding_format": "int8"}, "/v1/embeddings", "encoding_format"),
        (Embed(), {"input_type": "query"}, "/v1/embeddings", "'input_type'"),
        (Embed(), {}, "/v1/completions", "Use generate"),
        (Embed(chunk=True), {}, "/v1/embeddings", "one vector per text"),
        (Classify(), {}, "/v1/embeddings", "OpenAI batch file"),
    ],
)
def test_what_cannot_be_honoured_is_refused_by_name(model, task, body, url, said):
    text_model(model, pooled="logits" if isinstance(task, Classify) else "")
    with pytest.raises(P2pfleetError, match=said):
        run(task, model, batch_file({"input": "cat", **body}, url=url))


def test_a_table_with_a_column_named_body_is_no_batch_file(model):
    Path("pages.csv").write_text("custom_id,url,body\n1,example.org,red cat\n")
    assert run(Embed(), model, Path("pages.csv")).rows == [vector("red cat")]
