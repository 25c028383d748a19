"""Labelling a table on real nodes, with the tiny decoder."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Literal

import pytest
from pydantic import BaseModel, field_validator

from p2pfleet import Client, JobWarning
from tests.e2e.local import p2pfleet
from tests.generation.tiny_model import TEMPLATE, write_model
from tests.support.e2e.jobs import JARGON
from tests.support.generation.command import lines, model, net, succeed  # noqa: F401

pytestmark = pytest.mark.e2e

PROMPT = "Rate {product}: {text}"
ROWS = [{"product": "007", "text": "Good"}, {"product": "Tea", "text": "Cold, sadly"}]


class Rating(BaseModel):
    rating: Literal[1, 2, 3]
    again: bool


class Never(Rating):
    @field_validator("rating")
    @classmethod
    def refuse(cls, value):
        raise ValueError("never")


def test_volunteers_label_a_table_whose_file_verifies(net):  # noqa: F811
    Path("in.csv").write_text('product,text,rating\n007,Good,old\nTea,"Cold, sadly",\n,,x\n')
    Path("s.json").write_text(json.dumps(Rating.model_json_schema()))
    network = ("--network", net.network)
    command = ("generate", "tiny", "in.csv", "--prompt", PROMPT, "--schema", "s.json", "--no-hint")
    command += ("--own-cores", "0", *network)
    done = json.loads(succeed(*command, "--output", "out.csv", "--json").stdout)
    assert done["rows"] == {"total": 3, "failed": 1}
    *good, empty = csv.DictReader(Path("out.csv").read_text().splitlines())
    assert [row["input_rating"] for row in good] == ["old", ""]
    assert all(row["rating"] in "123" and row["again"] in ("true", "false") for row in good)
    assert "no value" in empty["error"]
    succeed("job", "results", done["job"]["id"], "--output", "out.jsonl", *network)
    assert [row["rating"] for row in lines("out.jsonl")[:2]] == [int(row["rating"]) for row in good]
    succeed("verify", "out.csv")
    failed = p2pfleet(*command, "--max-tokens", "5", "--output", "cut.csv")
    cut = failed.stderr
    assert failed.returncode == 1, "no row has a result"
    assert "0 of 3 prompts done" in cut
    assert "higher --max-tokens" in cut
    assert "job retry" not in cut
    assert not JARGON.search(cut)


@pytest.mark.long
def test_unlikely_choices_are_a_warning_wherever_the_results_are_saved(net):  # noqa: F811
    Path("in.txt").write_text("Hello\n")
    Path("c.txt").write_text("yes, sure\nnever\n")
    usual = "--output", "out.jsonl", "--network", net.network, "--json"
    first = succeed("generate", "tiny", "in.txt", "--choices-file", "c.txt", *usual)
    again = succeed("job", "results", json.loads(first.stdout)["job"]["id"], *usual)
    for done in (first, again):
        assert done.stderr.count("warning: in 1 of 1 answers") == 1
        assert "choices_share" in json.loads(done.stdout)["warnings"][-1]
    assert 0 <= lines("out.jsonl")[0]["choices_share"] < 0.1


@pytest.mark.long
def test_a_job_whose_template_writes_the_time_is_resumed(net, model):  # noqa: F811
    write_model(model, '{{ strftime_now("%S.%f") }}' + TEMPLATE)
    Path("in.txt").write_text("Hello\n")
    command = (
        "generate",
        "tiny",
        "in.txt",
        "--max-tokens",
        "2",
        "--network",
        net.network,
        "--json",
    )
    first = json.loads(succeed(*command, "--detach").stdout)
    again = json.loads(succeed(*command).stdout)
    assert (again["resumed"], again["job"]["id"]) == (True, first["job"]["id"])


def test_a_fault_of_the_user_is_reported_before_the_model_is_looked_for():
    Path("in.csv").write_text("id,text\n1,Good\n")
    done = p2pfleet("generate", "nowhere", "in.csv", "--prompt", "{txet}", "--local")
    assert (done.returncode, "'id', 'text'" in done.stderr) == (2, True)


def test_the_client_gives_objects_and_probabilities(net, model):  # noqa: F811
    with Client(net.network, own_cores=0) as client:
        rated = client.generate(model, ROWS, prompt=PROMPT, schema=Rating, hint=False)
        with pytest.warns(JobWarning, match="2 of 2 answers, the choices hold less"):
            chosen = client.generate(model, ROWS, prompt=PROMPT, choices=["yes", "no"])
        with pytest.warns(JobWarning, match="refuses 1 of the answers"):
            (refused,) = client.generate(model, ["a"], schema=Never, hint=False)
        with pytest.warns(JobWarning, match="higher max_tokens"):
            (cut,) = client.generate(model, ["a"], schema=Rating, hint=False, max_tokens=3)
    assert [one.parsed for one in rated] == [Rating(**json.loads(one.text)) for one in rated]
    for one in chosen:
        assert one.text == max(one.probabilities, key=one.probabilities.get)
        assert sum(one.probabilities.values()) == pytest.approx(1)
    assert (refused.parsed, "never" in refused.error) == (None, True)
    assert (cut.text, cut.parsed, cut.finish_reason) == (None, None, "length")


def test_the_failed_requests_of_a_batch_get_an_error_file():
    bodies = {"input": "Hello", "max_output_tokens": 4}, {"input": ""}
    requests = ({"custom_id": at, "url": "/v1/responses", "body": x} for at, x in enumerate(bodies))
    Path("in.jsonl").write_text("\n".join(map(json.dumps, requests)))
    done = succeed("generate", "tiny", "in.jsonl", "--output", "out.jsonl", "--local", "--json")
    good, bad = lines("out.jsonl")
    assert good["response"]["body"]["usage"]["output_tokens"] == 4
    assert lines(json.loads(done.stdout)["error_file"]) == [bad]
