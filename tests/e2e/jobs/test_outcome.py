"""Test ``job show`` and offline verification of a report, with real processes and one liar."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.resources import resource_path
from tests.e2e.local import (
    Testnet,
    affine_model,
    document,
    finished,
    inputs,
    p2pfleet,
    publisher,
    running_testnet,
)
from tests.e2e.small_network import small_network

pytestmark = pytest.mark.e2e

DIGITS = resource_path("testnet", "jobs", "digits")
LIAR = 4  # the last of five
NAME = "<script>alert('digits')</script>"


@pytest.fixture(scope="module")
def net(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testnet]:
    with running_testnet(tmp_path_factory.mktemp("net") / "NET", nodes=5, liars=1) as running:
        yield running


@pytest.fixture(scope="module")
def owner(net: Testnet) -> Iterator[Path]:
    """The data folder of a running publisher."""
    with publisher(net.directory.parent / "owner", net.network) as node:
        yield node.data_dir


@pytest.fixture(scope="module")
def job(owner: Path) -> str:
    """The digits, done: 36 units."""
    client = ControlClient(owner, timeout_s=60)
    submitted = document(
        "submit", DIGITS / "digits.onnx", DIGITS / "digits.npz", "--split", "0:50", "--name", NAME,
        "--data-dir", owner,
    )  # fmt: skip
    found = finished(client, submitted["job"]["id"])
    assert found["settled"] == 36
    return str(found["id"])


@pytest.fixture(scope="module")
def page(owner: Path, job: str) -> Path:
    file = owner.parent / "report.html"
    made = document("job", "report", job, "--html", file, "--data-dir", owner)
    assert made["bytes"] == file.stat().st_size
    return file


def verified(*arguments: str | Path) -> tuple[int, Any]:
    done = p2pfleet("verify", *arguments, "--json")
    return done.returncode, json.loads(done.stdout)


def test_show_tells_who_computed_and_where_answers_differed(
    net: Testnet, owner: Path, job: str
) -> None:
    found = document("job", "show", job, "--data-dir", owner)
    account = found["account"]
    liar = net.client(LIAR).call("status")["peer"]
    told = {share["peer"]: share for share in account["shares"]}
    assert sum(account["replicas"].values()) == 36
    assert sum(share["votes"] for share in account["shares"]) >= 2 * 36
    assert account["course"]["executions"] == sum(account["executed"].values())
    # Nobody agrees with the liar; where it was too late, it stands in no certificate.
    assert told.get(liar, {"votes": 0})["votes"] == 0
    assert account["disputed"] == sum(share["against"] for share in account["shares"])
    course = account["course"]
    assert course["published_ms"] <= course["first_certified_ms"] <= course["last_over_ms"]
    assert course["progress"][-1][1:] == [36, 36]
    said = p2pfleet("job", "show", job, "--data-dir", owner).stdout
    assert "computed by" in said
    assert "first answer" in said
    assert "36: 36 certified, 36 of them settled, 0 failed, 0 open" in said


def test_a_stranger_verifies_the_page_offline(owner: Path, page: Path, tmp_path: Path) -> None:
    text = page.read_text()
    assert "<script" not in text
    assert "&lt;script&gt;" in text
    code, found = verified(page, "--data-dir", tmp_path / "nobody")
    assert (code, found["consistent"], found["settled"]) == (3, True, 36)
    assert found["page"] == {"version": found["page"]["version"], "text_checked": True,
                             "outputs": False, "format": 5}  # fmt: skip
    code, _ = verified(page, "--publisher", found["publisher"], "--data-dir", tmp_path / "nobody")
    assert code == 0


def test_the_outputs_of_a_results_folder_are_held_against_the_page(
    owner: Path, job: str, page: Path, tmp_path: Path
) -> None:
    document("job", "results", job, "--output", tmp_path / "OUT", "--data-dir", owner)
    code, found = verified(page, "--results", tmp_path / "OUT", "--data-dir", owner)
    assert (code, found["outputs"], found["page"]["outputs"]) == (0, 36, True)
    (tmp_path / "OUT" / "outputs" / "000007.npz").unlink()
    code, found = verified(page, "--results", tmp_path / "OUT", "--data-dir", owner)
    assert code == 1
    assert "000007" in found["problems"][0]


@pytest.mark.long
def test_a_second_submit_goes_on_with_the_unfinished_job(owner: Path, tmp_path: Path) -> None:
    model = affine_model(tmp_path / "model.onnx")
    first = inputs(tmp_path / "in", 3)
    arguments = ("--data-dir", owner, "--quorum", "9", "--replicas-max", "9")  # more than there are

    def submitted(*more: str | Path) -> tuple[str, bool]:
        found = document("submit", model, *more, *arguments)
        return found["job"]["id"], found["resumed"]

    job, resumed = submitted(*first)
    assert not resumed
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    again = []
    for file in first:  # the same inputs, written again somewhere else
        again.append(elsewhere / file.name)
        np.savez_compressed(again[-1], x=np.load(file)["x"])
    assert submitted(*again) == (job, True)
    other, resumed = submitted(*first, "--anew")
    assert (other != job, resumed) == (True, False)
    less, resumed = submitted(*first[:2])
    assert (less not in (job, other), resumed) == (True, False)
    for each in (job, other, less):
        document("job", "cancel", each, "--data-dir", owner)
    new, resumed = submitted(*first)
    assert (new != job, resumed) == (True, False), "what is over is not gone on with"
    document("job", "cancel", new, "--data-dir", owner)


@pytest.fixture(scope="module")
def honest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data folder of a publisher with two volunteers."""
    with small_network(tmp_path_factory.mktemp("honest") / "net") as network:
        network.volunteer()
        network.volunteer()
        yield network.owner.data_dir


def test_units_that_failed_are_retried_with_other_limits(honest: Path, tmp_path: Path) -> None:
    model = affine_model(tmp_path / "model.onnx")
    rows = (2, 40_000, 3, 30_000)  # 64 bytes of output each
    files = []
    for number, count in enumerate(rows):
        files.append(tmp_path / f"{number}.npz")
        np.savez(files[-1], x=np.full((count, 16), number, np.float32))
    where = ("--data-dir", honest)
    client = ControlClient(honest, timeout_s=60)
    submitted = document("submit", model, *files, "--output-mb", "1", *where)
    job = finished(client, submitted["job"]["id"])
    assert (job["settled"], job["failed"]) == (2, 2)

    again = document("job", "retry", job["id"], "--output-mb", "8", *where)["job"]
    assert again["units"] == 2
    assert finished(client, again["id"])["settled"] == 2
    refused = p2pfleet("job", "retry", job["id"], *where)
    assert refused.returncode == 2
    assert "nothing to retry" in refused.stderr
    assert "has an answer" in p2pfleet("job", "retry", again["id"], *where).stderr

    out = tmp_path / "OUT"
    written = document("job", "results", job["id"], "--output", out, *where)
    assert (written["complete"], written["job"]["failed"]) == (True, 2)
    told = json.loads((out / "retry" / "report.json").read_text())
    assert told["retry_of"] == {"job": job["id"], "units": [1, 3]}
    for number, unit in enumerate(told["retry_of"]["units"]):
        output = np.load(out / "retry" / "outputs" / f"{number:06d}.npz")["y"]
        assert output.shape == (rows[unit], 16)
    code, found = verified(out, *where)
    (retried,) = found["retries"]
    assert (code, retried.pop("basis")["settled"]) == (0, 2)
    assert retried == {"job": again["id"], "units": 2, "certified": 2}
    document("job", "remove", again["id"], *where)
    p2pfleet("job", "results", job["id"], "--output", out, *where)
    assert verified(out, *where)[0] == 0, "retry/ stays covered after its job is removed"
    (out / "retry" / "outputs" / "000001.npz").unlink()
    (problem,) = verified(out, *where)[1]["problems"]
    assert problem.startswith("in retry/: ")
    assert "000001.npz" in problem


def test_a_retry_needs_none_of_the_original_files(honest: Path, tmp_path: Path) -> None:
    model = affine_model(tmp_path / "model.onnx")
    files = inputs(tmp_path / "in", 2)
    where = ("--data-dir", honest)
    job = document("submit", model, *files, "--quorum", "9", *where)["job"]["id"]
    assert "that has ended can be retried" in p2pfleet("job", "retry", job, *where).stderr
    document("job", "cancel", job, *where)
    for file in (model, *files):
        file.unlink()
    again = document("job", "retry", job, *where)["job"]
    assert again["units"] == 2
    document("job", "cancel", again["id"], *where)
