"""``generate --gpu``, ``work gpu``, ``join --gpu`` and ``doctor --gpu``."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from p2pfleet import Client, JobWarning
from p2pfleet.local import gpu_volunteer
from p2pfleet.node.project.trust import trusted_in
from tests.e2e.local import document, p2pfleet, runs
from tests.generation.tiny_model import write_model
from tests.native_gpu.environment import DEVICE, PYTHON, faulty_python
from tests.native_gpu.models import write_built
from tests.support.e2e.workers import Lab
from tests.support.generation.command import lines
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PROMPTS = [f"Prompt {number}" for number in range(60)]
GENERATE = "generate", "tiny", "prompts.txt", "--max-tokens", "8"
VOLUNTEER = (sys.executable, "-m", "tests.native_gpu.volunteer", "ordinary")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("P2PFLEET_GPU_DEVICE", DEVICE)
    monkeypatch.setenv("P2PFLEET_GPU_PYTHON", str(PYTHON))
    monkeypatch.setattr(gpu_volunteer, "PROGRAM", VOLUNTEER)
    write_built(tmp_path / "tiny", "int4")
    Path("prompts.txt").write_text("\n".join(PROMPTS))


def on_processor():
    document(*GENERATE, "--local", "--anew", "--output", "plain.jsonl")
    return [row["answer"] for row in lines("plain.jsonl")]


def command_with_gpu(*options):
    """Return the command with a volunteer whose GPU need not be faster."""
    start = (
        f"from p2pfleet.local import gpu_volunteer; gpu_volunteer.PROGRAM = {VOLUNTEER!r}; "
        "from p2pfleet.cli.main import main; main()"
    )
    return [sys.executable, "-c", start, *GENERATE, "--gpu", "--output", "out.jsonl", *options]


def with_gpu(*options):
    command = command_with_gpu("--json", *options)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


def test_rows_of_the_own_gpu_count_as_sampled_and_are_reused():
    found, said = with_gpu("--local", "--own-cores", "0")
    assert found["gpu"]["work"]["units"] == len(PROMPTS)
    assert "without a sandbox" in said
    assert found["basis"]["executed"] < len(PROMPTS)
    assert found["basis"]["wrong_share_max"] > 0
    again = document(*GENERATE, "--local", "--output", "again.jsonl")
    assert again["reused"] == len(PROMPTS), again
    assert [row["answer"] for row in lines("out.jsonl")] == on_processor()


def test_a_killed_command_leaves_no_process_on_the_gpu(monkeypatch, tmp_path):
    monkeypatch.setenv("P2PFLEET_GPU_PYTHON", str(faulty_python(tmp_path, "hang", after=1)))
    with subprocess.Popen(command_with_gpu("--local", "--own-cores", "0")) as command:
        try:
            wait_until("the GPU hangs in a call", (tmp_path / "calls").exists)
            started = psutil.Process(command.pid).children(recursive=True)
        finally:
            command.kill()
    assert int((tmp_path / "calls").read_text().split()[0]) in [one.pid for one in started]
    wait_until("all have ended", lambda: not any(map(runs, started)))


@pytest.mark.long
def test_the_owner_of_a_closed_network_admits_its_own_gpu(tmp_path):
    with ExitStack() as stack:
        lab = Lab(tmp_path, stack)
        found, _ = with_gpu("--private", *map(str, lab.as_owner))
    assert found["gpu"]["work"]["units"] == len(PROMPTS)
    assert {one.stem for one in (tmp_path / "owner/gpu").glob("[ip]*")} == {"identity"}


@pytest.mark.long
def test_python_has_the_same_switch_and_warns_of_a_graph_that_stays_on_the_processor(tmp_path):
    bounds = []
    with Client.local() as client:
        found = client.generate(
            "tiny", PROMPTS, max_tokens=8, gpu=True, own_cores=0, on_bound=bounds.append
        )
        with pytest.warns(JobWarning, match="not from the converter's builder"):
            client.generate(write_model(tmp_path / "other"), PROMPTS[:3], gpu=True, own_cores=0)
    assert [one.text for one in found] == on_processor()
    assert bounds[0].wrong_share_max > 0


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"P2PFLEET_GPU_PYTHON": sys.executable}, "No module named 'torch'"),
        ({"P2PFLEET_GPU_PYTHON": "/no/python"}, "PyTorch does not start in /no/python"),
        ({"P2PFLEET_GPU_DEVICE": "cuda", "CUDA_VISIBLE_DEVICES": ""}, "CUDA|cuda"),
        (
            {"P2PFLEET_GPU_DEVICE": "cuda", "CUDA_VISIBLE_DEVICES": "", "SLURM_JOB_ID": "7"},
            "Slurm has allotted no GPU",
        ),
    ],
)
def test_without_a_gpu_it_says_what_is_missing_and_uses_the_processor(
    monkeypatch, variables, words
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = document(
        *GENERATE, "--limit", "2", "--gpu", "--local", "--output", "out.jsonl", fresh=True
    )
    assert re.search(f"The GPU is not used: .*({words})", " ".join(found["warnings"]))
    assert (found["gpu"], len(lines("out.jsonl"))) == (None, 2)


def test_pytorch_is_installed_only_after_asking(monkeypatch, tmp_path):
    monkeypatch.delenv("P2PFLEET_GPU_PYTHON")
    monkeypatch.setenv("P2PFLEET_GPU_DEVICE", "mps")
    done = p2pfleet(*GENERATE, "--gpu", "--local", fresh=True)
    assert done.returncode == 2
    assert all(words in done.stderr for words in ("without a sandbox", "3 GB", "--yes"))
    document(*GENERATE, "--limit", "1", "--local", "--output", "out.jsonl", fresh=True)
    assert not list(tmp_path.glob("cache/p2pfleet/torch*"))


def settings(folder):
    found = tomllib.loads((folder / "node.toml").read_text())
    return found.get("gpu_native", False), len(trusted_in([folder]))


def test_only_a_consent_that_names_the_missing_sandbox_turns_the_native_gpu_on(tmp_path):
    home = tmp_path / "home"
    with ExitStack() as stack:
        lab = Lab(tmp_path, stack)
        lab.pool.rmdir()
        p2pfleet("join", tmp_path / "invitation", "--agree", *lab.at_home, fresh=True)
    assert settings(home) == (False, 0)
    for line in (("join", tmp_path / "invitation", "--agree", "--gpu"), ("work", "gpu", "on")):
        assert "add --trust" in p2pfleet(*line, *lab.at_home, fresh=True).stderr
        assert settings(home) == (False, 0)
    said = p2pfleet("work", "gpu", "on", "--trust", *lab.at_home, fresh=True)
    assert "with no sandbox" in " ".join(said.stderr.split())
    assert settings(home) == (True, 1)
    assert document("work", "gpu", "off", *lab.at_home)["gpu"] is False
    assert not settings(home)[0]


@pytest.mark.parametrize(
    ("fault", "words"), [("none", "times as fast"), ("tf32", "checksum"), ("attention", "differs")]
)
def test_the_doctor_gives_the_device_the_verdict_and_the_ratio(monkeypatch, tmp_path, fault, words):
    from p2pfleet.cli.doctor.native_gpu import native_gpu
    from p2pfleet.cli.output import Output
    from p2pfleet.node.gpus import examination

    monkeypatch.setenv("P2PFLEET_GPU_PYTHON", str(faulty_python(tmp_path, fault)))
    monkeypatch.setattr(examination, "WIDTH", 128 if DEVICE == "cpu" else examination.WIDTH)
    versions, verdict, *_ = native_gpu(Output(False, False), tmp_path, yes=False)
    assert versions.seen[0].isdigit()
    assert verdict.seen.startswith(DEVICE)
    assert words in verdict.seen
    assert verdict.level == ("ok" if fault == "none" else "warning")
