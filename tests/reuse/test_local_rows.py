"""The rows that this machine has computed are found from the command and from any client."""

import json
import shutil
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pandas as pd
import pytest

from p2pfleet import Client
from p2pfleet.local.cache import homes, row_folders
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.generation import tiny_model
from tests.reuse.commands import TEXTS, assert_right, causes, command, embed, invoke, vectors
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]

ENDS = (*range(3, 250, 17), tiny_model.END)
PROMPTS = [f"Question {at} {'x' * at}" for at in range(20)]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    tiny.text_model(Path("model"))


def generate(prompts, *options, name="in.parquet"):
    pd.DataFrame({"prompt": prompts}).to_parquet(name)
    return command("generate", "chat", name, "--output", "out.parquet", "--local", *options)


def test_the_command_and_two_open_clients_share_their_rows(capsys, monkeypatch):
    monkeypatch.setattr(TextEncoder, "window", 256)
    monkeypatch.setattr("p2pfleet.tasks.builder.part_is_full", lambda _, size, *__: size > 0)
    monkeypatch.setattr("p2pfleet.publishing.command.reuse.copies.JOB_ITEMS", 5)
    embed(TEXTS[:600], "--local")
    with Client.local() as first, Client.local() as second:
        for client, texts, reused in (first, TEXTS[:700:2], 300), (second, TEXTS[699::-1], 650):
            assert_right(client.embed("model", texts, progress=True), texts)
            assert f" {reused} of {len(texts)} rows " in capsys.readouterr().err
        assert embed(TEXTS[:710], "--local")["reused"] == 700
    assert_right(vectors(), TEXTS[:710])
    assert command("verify", "out.parquet")["basis"]["wrong_share_max"] == 0


def test_a_damaged_or_less_strict_result_of_another_folder_is_computed_again():
    with Client.local() as client:
        client.embed("model", TEXTS[:8])
        (vector,) = client.embed("model", ["dog"])
    damaged = [
        one.write_bytes(data.replace(vector.tobytes(), (-vector).tobytes()))
        for one in homes()[0].glob("*/node-0/packs/blobs/*/*/*")
        if vector.tobytes() in (data := one.read_bytes())
    ]
    done = embed(texts := [*TEXTS[:4], "dog"], "--local")
    assert (len(damaged), done["reused"], causes(done)) == (1, 4, ["gone"])
    assert_right(vectors(), texts)
    done = embed(TEXTS[:8], "--local", "--exact")
    assert (done["reused"], causes(done)) == (0, ["exact"])
    for index in homes()[0].glob("*/node-0/row-keys.sqlite"):
        index.write_bytes(b"junk" * 2000)
    shutil.copytree("model", "moved")
    assert command("embed", "moved", "in.csv", "--column", "text", "--local")["reused"] == 0


def test_a_project_never_looks_into_another_project(tmp_path):
    (other := tmp_path / "data" / "networks" / "other").mkdir(parents=True)
    assert row_folders(tmp_path / "data", local=False) == []
    assert row_folders(tmp_path / "kept", local=True) == [(other, False, None)]


def test_a_whole_answer_is_reused_under_each_limit_that_it_fits(capsys):
    model = tiny_model.write_model(Path("chat"), ends=ENDS)
    full = [tiny_model.expected(model, one, 60, ENDS) for one in PROMPTS]
    first, lower = (sorted(map(len, full))[at] for at in (12, 5))  # some end exactly there
    assert lower < first < 50
    generate(PROMPTS, "--max-tokens", first)
    with Client.local() as client:  # in another folder
        answers = client.generate("chat", PROMPTS, max_tokens=lower, progress=True)
    assert [list(one.tokens) for one in answers] == [one[:lower] for one in full]
    assert f" {sum(len(one) <= lower for one in full)} of 20 prompts " in capsys.readouterr().err
    assert generate(PROMPTS, "--max-tokens", 60)["reused"] == sum(len(one) <= first for one in full)
    assert list(pd.read_parquet("out.parquet")["completion_tokens"]) == [*map(len, full)]

    messages = [{"role": "user", "content": min(zip(map(len, full), PROMPTS, strict=True))[1]}]
    with Path("batch.jsonl").open("w") as file:
        for limit in first, 55:
            body = {"messages": messages, "max_tokens": limit}
            line = {"custom_id": str(limit), "url": "/v1/chat/completions", "body": body}
            print(json.dumps(line), file=file)
    done = command("generate", "chat", "batch.jsonl", "--local")
    equal = [one["rows"] for one in done["notes"] if one["kind"] == "equal_rows"]
    assert (done["reused"], equal) == (2, [1])


@pytest.mark.long
def test_a_template_keeps_its_date_until_anew(monkeypatch, capsys):
    def day(number):
        clock = Mock(now=lambda: datetime(2027, 3, number, 12, tzinfo=UTC))
        monkeypatch.setattr("p2pfleet.tasks.text.chat_template.datetime", clock)

    tiny_model.write_model(Path("chat"), "{{ strftime_now('%d') }}" + tiny_model.TEMPLATE)
    day(1)
    generate(PROMPTS[2:6], "--max-tokens", 2)
    day(9)
    with Client.local() as client:
        client.generate("chat", PROMPTS[1:6], max_tokens=2, progress=True)
    assert " 4 of 5 prompts " in capsys.readouterr().err
    generate(PROMPTS[10:13], "--max-tokens", 2, "--anew", name="other.parquet")
    day(20)
    assert generate(PROMPTS[9:13], "--max-tokens", 2, name="third.parquet")["reused"] == 3
    assert generate(PROMPTS[:6], "--max-tokens", 2)["reused"] == 5, "that input keeps its date"


@pytest.mark.long
def test_a_run_says_why_it_reuses_little_of_its_output():
    with Client.local() as client:
        client.embed("model", TEXTS[:3], column=None, output="out.parquet")
    assert causes(embed(TEXTS[8:12], "--local")) == ["rows"]
    assert causes(embed(TEXTS[8:18], "--local")) == []
    options = "--local", "--prefix", "dog "
    done = embed(TEXTS[8:18], *options)
    assert (causes(done), "--prefix has changed" in done["said"]) == (["options"], True)
    command("cache", "remove", "--all")
    assert causes(embed(TEXTS[8:18], *options)) == ["deleted"]
    with Path("model/model.onnx").open("ab") as model:
        model.write(b"\x28\x07")  # another model_version
    assert causes(embed(TEXTS[8:18], *options)) == ["model"]


def test_a_local_run_ends_with_the_rows_the_reuse_and_the_file():
    first = embed(TEXTS[:5], "--local", "--exact")
    assert "voting" in {one["kind"] for one in first["notes"]}
    said = invoke("embed", "model", "in.csv", "--column", "text", "--local").output
    starts = [line.split()[0] for line in said.splitlines()[-3:]]
    assert (starts, said.count("earlier runs")) == (["5", "reused:", "results:"], 1)
    for word in "vote", "publisher", "volunteer", "verify", "evidence":
        assert word not in said + first["said"]
