"""``generate`` in parts gives the answers of one job, also where its requests differ."""

import json
from pathlib import Path

import pytest

from p2pfleet import Client, P2pfleetError
from p2pfleet.publishing.node.submit.generation.trial import GenerationTrial
from p2pfleet.tasks.generate import units
from tests.e2e.local import p2pfleet, running_testnet
from tests.generation.tiny_model import write_model

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

SCHEMA = {"type": "json_schema", "json_schema": {"schema": {"enum": ["left", "right"]}}}
REQUESTS = {
    0: {"max_tokens": 2},
    1: {"max_tokens": 2, "temperature": 1},
    256: {"max_tokens": 3},
    257: {"max_tokens": 3, "temperature": 1},
    512: {"max_tokens": 20, "temperature": 1},
    768: {"max_tokens": 20, "response_format": SCHEMA},
}
"""Three parts, whose other rows are empty. Only the last has a mask and long answers."""


@pytest.mark.long
def test_parts_and_their_retry_give_the_answers_of_one_job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    model = write_model(tmp_path / "tiny")
    with Path("in.jsonl").open("w") as file:
        for row in range(769):
            messages = [{"role": "user", "content": "Hi" if row in REQUESTS else ""}]
            body = {"messages": messages, **REQUESTS.get(row, {})}
            print(json.dumps({"custom_id": str(row), "body": body}), file=file)

    def command(*words):
        done = p2pfleet(*words, "--data-dir", "data", "--network", net.network, "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def answers(client):
        return [one.error or one.text for one in client.generate(model, "in.jsonl", hint=False)]

    def leave(job, view, *_):
        if view.get("prepared"):
            raise P2pfleetError("enough")

    with running_testnet(tmp_path / "net", 2) as net:
        with Client(net.network, "data", own_cores=0, resume=False) as client:
            whole = answers(client)
            assert whole[768] in ('"left"', '"right"')
            assert len({whole[row] for row in REQUESTS}) == len(REQUESTS)
            monkeypatch.setattr(units, "FIRST_PART_ANSWERS", 1)
            assert answers(client) == whole
            monkeypatch.setattr(units, "FIRST_PART_ANSWERS", 4)
            monkeypatch.setattr("p2pfleet.api.job.TrioJob._check_volunteers", leave)
            monkeypatch.setattr("p2pfleet.api.job.LOOK_S", 0.1)
            for number in range(2):
                net.client(number).call("pause")
            with pytest.raises(P2pfleetError, match="enough"):
                answers(client)
        jobs = sorted(command("job", "list", "--own"), key=lambda job: len(job.get("parts", ())))
        assert [len(job.get("parts", ())) for job in jobs] == [0, 2, 3]
        command("job", "cancel", jobs[1]["id"])
        for number in range(2):
            net.client(number).call("resume")
        command("job", "retry", jobs[1]["id"], "--output", "out.jsonl")
    lines = [json.loads(line) for line in Path("out.jsonl").read_bytes().splitlines()]
    found = [lines[row]["response"]["body"]["choices"][0]["message"]["content"] for row in REQUESTS]
    assert found == [whole[row] for row in REQUESTS]


@pytest.mark.long
def test_the_first_part_makes_the_trial_for_all(tmp_path, monkeypatch):
    runs, run = [], GenerationTrial._run
    monkeypatch.setattr(GenerationTrial, "_run", lambda *given: (runs.append(1), run(*given))[1])
    monkeypatch.setattr(units, "FIRST_PART_ANSWERS", 1)
    prompts = [f"Hi {row}" if row % 256 == 0 else "" for row in range(769)]
    with (
        running_testnet(tmp_path / "net", 2) as net,
        Client(net.network, tmp_path / "data", own_cores=0) as client,
    ):
        answers = client.generate(write_model(tmp_path / "tiny"), prompts, max_tokens=20)
    assert [not one.error for one in answers] == list(map(bool, prompts))
    assert len(list((tmp_path / "data" / "submitted").glob("*.json"))) > 1
    assert len(runs) == 1
