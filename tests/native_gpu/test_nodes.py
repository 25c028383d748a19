"""Real nodes with a native GPU. The publisher computes nothing but its audits."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil
import pytest

from p2pfleet.core.model.decoding import Decoding
from tests.e2e import small_network as small
from tests.e2e.local import COMMAND, document, finished, p2pfleet, runs
from tests.generation.networks import answers, publish
from tests.generation.tiny import VOCABULARY, Plain
from tests.native_gpu.environment import DEVICE, PYTHON, faulty_python
from tests.native_gpu.models import built, write_built
from tests.support.e2e.workers import Lab
from tests.support.generation.command import lines
from tests.support.generation.jobs import penalised
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

MODEL, DECODING = built(), Decoding(8)
PROMPTS = np.random.default_rng(4).integers(0, VOCABULARY, (24, 7)).tolist()
EXPECTED = [Plain(MODEL).greedy(prompt, DECODING.max_tokens) for prompt in PROMPTS]
TRIAL_CALLS = 5
PROGRAM = [sys.executable, "-m", "tests.native_gpu.volunteer"]


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small.small_network(tmp_path_factory.mktemp("gpu") / "net") as network:
        network.volunteer(slots=1)
        yield network


def started_as(process, *role):
    process._arguments = [*PROGRAM, *role, *process._arguments[len(COMMAND) :]]
    return process


@pytest.fixture
def with_gpu(net, monkeypatch):
    """Return a function that starts a volunteer with a GPU, whose one slot only checks it."""
    ordinary, started = small._node, []

    def start(python=PYTHON, role="ordinary", **keys):
        monkeypatch.setattr(small, "_node", lambda *a, **k: started_as(ordinary(*a, **k), role))
        monkeypatch.setattr(net, "volunteers", [*net.volunteers[:1]])
        usual = {
            "gpu_native": True,
            "trusted_publishers": [net.owner.client.call("status")["peer"]],
        }
        folder = net.folder / "volunteer-1"
        if folder.exists():
            folder.rename(folder.with_name(f"earlier-{len(list(net.folder.iterdir()))}"))
        started.append(
            net.volunteer(slots=1, gpu_device=DEVICE, gpu_python=str(python), **usual | keys)
        )
        return started[-1]

    yield start
    for one in started:
        one.node.stop()


def gpus(volunteer):
    return volunteer.status()["devices"]["native_gpus"]


def gpu_children(volunteer):
    return [one for one in volunteer.children() if "alone,device" in " ".join(command_of(one))]


def command_of(process):
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def complete(net, job):
    """Both volunteers vote on every row, and the publisher checks every one."""
    assert finished(net.owner.client, job)["settled"] == len(PROMPTS)
    assert answers(net, job, len(PROMPTS)) == EXPECTED
    assert penalised(net, {}) == []


@pytest.mark.parametrize(
    ("fault", "after", "why"),
    [
        pytest.param("tf32", 0, "a checksum is off", marks=pytest.mark.long),
        ("attention", 0, "differs from that of this machine's processor"),
        pytest.param(
            "attention",
            TRIAL_CALLS,
            "differs from that of this machine's processor",
            marks=pytest.mark.long,
        ),
        ("element", TRIAL_CALLS + 1, "a checksum is off"),
        pytest.param("memory", TRIAL_CALLS + 1, "its memory is exhausted", marks=pytest.mark.long),
        ("crash", TRIAL_CALLS + 1, "it crashed: the child was ended by SIGSEGV"),
        pytest.param("hang", TRIAL_CALLS + 1, "it does not answer", marks=pytest.mark.long),
    ],
)
def test_a_fault_drops_the_gpu_and_costs_no_row(net, with_gpu, tmp_path, fault, after, why):
    volunteer = with_gpu(faulty_python(tmp_path, fault, after))
    limits = {"cpu_s": 2} if fault == "hang" else {}
    complete(net, publish(net, MODEL, PROMPTS, DECODING, audit=1.0, **limits))
    found = gpus(volunteer)
    assert why in found["work"]["reason"]
    assert found["work"]["all_units"] - found["work"]["units"] > 0, "its processor took over"
    assert net.records()[volunteer.peer][0] > 0
    wait_until("its memory is free", lambda: not gpu_children(volunteer))


def test_a_slow_gpu_leaves_the_job_to_the_processor(net, with_gpu):
    volunteer = with_gpu(role="demanding")
    complete(net, publish(net, MODEL, PROMPTS, DECODING))
    assert "times as fast as the processor, and must reach" in gpus(volunteer)["work"]["reason"]
    assert gpus(volunteer)["work"]["units"] == 0


def test_an_untrusted_publishers_job_never_reaches_the_gpu(net, with_gpu, tmp_path):
    volunteer = with_gpu(faulty_python(tmp_path, "none"), trusted_publishers=[])
    wait_until("it has found its GPU", lambda: gpus(volunteer)["devices"])
    complete(net, publish(net, MODEL, PROMPTS, DECODING))
    assert not (tmp_path / "calls").exists()
    assert (
        "its publisher is not trusted"
        in p2pfleet("status", "--data-dir", volunteer.node.data_dir).stdout
    )


def test_consent_to_the_browsers_gpu_starts_no_pytorch(net, with_gpu, tmp_path):
    (python := tmp_path / "python").write_text(f"#!/bin/sh\ntouch {tmp_path}/started\n")
    python.chmod(0o755)
    volunteer = with_gpu(python, gpu_native=False)
    complete(net, publish(net, MODEL, PROMPTS, DECODING))
    assert gpus(volunteer) is None
    assert not (tmp_path / "started").exists()


def test_a_pause_ends_each_gpus_child_and_the_job_goes_on_afterwards(
    net, with_gpu, tmp_path, monkeypatch
):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", os_visible := "0,1" if DEVICE == "cpu" else "0")
    volunteer = with_gpu(faulty_python(tmp_path, "slow"), role="two")
    wait_until("it has found its GPUs", lambda: len(gpus(volunteer)["devices"]) == 2)
    job = publish(net, MODEL, PROMPTS, DECODING)
    children = wait_until(
        "each has a child", lambda: len(found := gpu_children(volunteer)) == 2 and found
    )
    volunteer.client.call("pause")
    wait_until("both have ended", lambda: not any(map(runs, children)))
    assert {one["state"] for one in gpus(volunteer)["devices"]} == {"paused"}
    volunteer.client.call("resume")
    complete(net, job)
    assert gpus(volunteer)["work"]["share"] == 1
    assert {line.split()[1] for line in (tmp_path / "calls").read_text().splitlines()} == {
        os_visible
    }


@pytest.mark.long
def test_a_private_job_completes_on_a_workers_gpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_GPU_DEVICE", DEVICE)
    monkeypatch.setenv("P2PFLEET_GPU_PYTHON", str(PYTHON))
    write_built(tmp_path / "tiny", "int4")
    Path("prompts.txt").write_text("".join(f"Prompt {number}\n" for number in range(12)))
    with ExitStack() as stack:
        lab = Lab(tmp_path, stack)
        # With one core, it has no slot that could finish the job while the GPU loads.
        one_core = ["taskset", "--cpu-list", str(min(os.sched_getaffinity(0)))]
        worker = lab.worker("--gpu", "--trust", program=[*one_core, *PROGRAM, "ordinary"])
        terms = "--private", "--quorum", "1", "--own-cores", "0", "--max-tokens", "8", *lab.as_owner
        document("generate", "tiny", "prompts.txt", *terms, "--output", "out.jsonl")
        status = worker.client.call("status")
        work, shown = (
            status["devices"]["native_gpus"]["work"],
            p2pfleet("status", "--data-dir", worker.data_dir),
        )
        assert (work["units"], work["share"]) == (12, 1)
        assert "sandbox: none" in shown.stdout
        assert "100 % since the start" in shown.stdout
        document("verify", "out.jsonl", *lab.as_owner)
    assert all(row["answer"] for row in lines("out.jsonl"))
