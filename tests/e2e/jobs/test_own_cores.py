"""A real publisher computes its job alone, or beside one volunteer, and its results say so."""

from __future__ import annotations

import json

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.e2e.local import affine_model, document, finished, inputs, p2pfleet
from tests.e2e.small_network import small_network
from tests.generation.tiny_model import write_model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def alone(tmp_path):
    """The options of a publisher that nobody joins, on a network that is no testnet."""
    network, folder = tmp_path / "network.toml", tmp_path / "data"
    save_network(network, NetworkFile(NetworkParameters("alone", puzzle_bits=0)))
    folder.mkdir(mode=0o700)
    (folder / "node.toml").write_text(
        'roles = ["publisher"]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n'
    )
    return "--data-dir", folder, "--network", network


@pytest.mark.parametrize("terms", [(), ("--private", "--batch", "3")], ids=["plain", "private"])
def test_by_default_a_job_ends_without_volunteers_and_claims_no_votes(tmp_path, alone, terms):
    model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 7)
    results, page = tmp_path / "results", tmp_path / "report.html"
    job = document("submit", model, *files, "--output", results, *terms, *alone)["job"]
    assert (job["settled"], job["votes"], job["basis"]["own"]) == (7, 0, 7)
    weights = numpy_helper.to_array(onnx.load(model).graph.initializer[0])
    for given, output in zip(files, sorted((results / "outputs").iterdir()), strict=True):
        assert np.allclose(np.load(output)["y"], np.tanh(np.load(given)["x"] @ weights), atol=1e-5)
    verified = p2pfleet("verify", results, *alone[:2])
    assert verified.returncode == 0, verified.stdout
    assert "7, by the publisher alone" in verified.stdout
    assert "7 of 7 units computed by the publisher" in verified.stdout
    document("job", "report", job["id"], "--html", page, *alone)
    text = page.read_text("utf-8")
    assert "a job that its publisher computed" in text
    assert "signed votes" not in text
    assert document("verify", page, *alone[:2])["page"]["text_checked"]


def test_an_item_that_the_model_refuses_fails_alone_and_is_retried_here(tmp_path, alone):
    value = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node("Gather", ["table", "i"], ["y"])], "lookup",
        [value("i", TensorProto.INT64, [1])], [value("y", TensorProto.INT64, [1])],
        [numpy_helper.from_array(np.arange(10), "table")],
    )  # fmt: skip
    opsets = [helper.make_opsetid("", 17)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=8), tmp_path / "m.onnx")
    np.save(tmp_path / "i.npy", np.array([1, 2, 3, 4, 99, 5, 6]))
    files = tmp_path / "m.onnx", tmp_path / "i.npy"
    done = p2pfleet("submit", *files, "--split", "0", "--batch", "4", "--wait", "--json", *alone)
    job = json.loads(done.stdout)["job"]
    assert (job["state"], job["basis"]["own"]) == ("completed", 6)
    assert [one["unit"] for one in job["failures"]] == [4]
    again = p2pfleet("job", "retry", job["id"], "--own-cores", "1", "--wait", "--json", *alone)
    assert again.returncode == 1, again.stderr


@pytest.mark.long
def test_prompts_are_answered_without_volunteers(tmp_path, alone):
    write_model(tmp_path / "decoder")
    prompts, answers = tmp_path / "prompts.txt", tmp_path / "answers.jsonl"
    prompts.write_text("".join(f"Hello {number}\n" for number in range(9)))
    document(
        "generate", tmp_path / "decoder", prompts, "--max-tokens", "4", "--output", answers, *alone
    )
    rows = [json.loads(line) for line in answers.read_text().splitlines()]
    assert [row["error"] for row in rows] == [None] * 9
    verified = p2pfleet("verify", answers, *alone[:2]).stdout
    assert "nobody voted" in verified
    assert "9 of 9 rows computed by the publisher" in verified


def test_a_resumed_job_gets_own_cores_and_checks_a_lone_volunteers_answers(tmp_path):
    model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 6)
    with small_network(tmp_path) as net:
        net.volunteer()
        owner, job = net.owner, net.submit(model, files, quorum=2, resume=True)
        wait_until("the volunteer's votes", lambda: owner.client.call("job", job=job)["votes"] == 6)
        waiting = owner.client.call("job", job=job)
        assert (waiting["own_cores"], waiting["settled"]) == (0, 0), "a testnet's default"
        assert net.submit(model, files, quorum=2, resume=True, own_cores=1) == job
        over = finished(owner.client, job)
        assert (over["settled"], over["basis"]["own"], over["basis"]["covered"]) == (6, 6, 0)
        (share,) = owner.client.call("account", job=job)["shares"]
        assert (share["peer"], share["votes"]) == (net.volunteers[0].peer, 6)
