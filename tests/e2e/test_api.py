"""The Python API on networks of real processes."""

from __future__ import annotations

import csv
import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil
import pytest
from click.testing import CliRunner
from onnx import TensorProto, helper

from p2pfleet import (
    Adam,
    Client,
    Job,
    JobWarning,
    P2pfleetError,
    UnitFailed,
    fit_here,
)
from p2pfleet.api import trio_client
from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.evidence.verify import verify_results
from p2pfleet.publishing.node.submit.fingerprint import Fingerprint
from tests.e2e.local import real_priority
from tests.sandbox import models
from tests.support.waiting import wait_until
from tests.training.steps import LEAST_SQUARES, line, zeros

pytestmark = pytest.mark.e2e

F32 = np.float32
DOUBLE = models.doubling()
PEER = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
GUIDE = Path(__file__).parents[2] / "docs" / "python.md"
PICK = models.model(
    [helper.make_node("Gather", ["table", "x"], ["y"])],
    [("x", TensorProto.INT64, ["n"])],
    [("y", TensorProto.FLOAT, ["n"])],
    {"table": np.arange(10, dtype=F32)},
)


def open_client() -> Iterator[Client]:
    """With four volunteers of whom one lies."""
    with Client.local(nodes=4, liars=1) as opened:
        with real_priority():
            opened.start()
        yield opened


client = pytest.fixture(open_client, scope="module", name="client")
own_client = pytest.fixture(open_client, name="own_client")


def test_mapped_inputs_reach_the_node_without_a_file_or_a_fingerprint(client, monkeypatch) -> None:
    written, marked, write = [], [], trio_client.write_bundles
    monkeypatch.setattr(
        trio_client, "write_bundles", lambda to, some: write(to, written.extend(some) or ())
    )
    monkeypatch.setattr(Fingerprint, "add", lambda *item: marked.append(item))
    futures = client.map(DOUBLE, [np.full(2, number, F32) for number in range(120)])
    assert [future.result(120)["y"][0] for future in futures] == list(range(0, 240, 2))
    assert (written, marked) == ([], [])


def test_local_volunteers_compute_at_normal_priority(client: Client) -> None:
    assert client.submit(DOUBLE, x=np.ones(2, F32)).result(120)["y"].tolist() == [2, 2]
    policies = []
    for child in psutil.Process().children(recursive=True):
        with suppress(OSError, psutil.Error):
            if any("--foreground" in parent.cmdline() for parent in child.parents()):
                policies.append(os.sched_getscheduler(child.pid))

    assert set(policies) == {os.SCHED_OTHER}


def test_a_job_streams_and_proves_itself(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    job = client.publish(Job(DOUBLE, {"x": np.arange(100, dtype=F32)}, split="0:10"))
    results = {result.index: result for result in job.results()}
    joined = np.concatenate([results[index].outputs["y"] for index in range(10)])
    assert joined.tolist() == (2 * np.arange(100)).tolist()
    assert job.wait().settled == 10
    assert len(job.certificates) == 10
    assert len(job.certificates[0]["votes"]) >= 2

    verification = verify_results(job.save(tmp_path / "results"))
    assert verification.problems == ()
    assert verification.settled == 10
    assert CliRunner().invoke(cli, ["verify", str(tmp_path / "results")]).exit_code == 0
    with np.load(job.save(tmp_path / "results.npz")) as archive:
        assert archive["y"].tolist() == joined.tolist()


def test_saved_results_are_joined_to_their_table(client: Client, tmp_path: Path) -> None:
    (tmp_path / "picks.csv").write_text("id,x\n007,3\n=A1,99\nc,five\nd,7\n")
    job = client.publish(Job(PICK, tmp_path / "picks.csv", split="0:1"))

    with job.save(tmp_path / "out.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))

    assert [row["id"] for row in rows] == ["007", "'=A1", "c", "d"]
    assert [row["y"] for row in rows] == ["3.0", "", "", "7.0"]
    (failed,) = (result for result in job.results() if result.state == "failed")
    assert "picks" in failed.name
    with pytest.raises(UnitFailed, match=r"picks.*unit 1 failed"):
        failed.answer()
    assert rows[1]["error"].startswith(f"{failed.name}: unit 1 failed")
    assert "five" in rows[2]["error"]
    assert job.table()["y"].to_pylist() == [3, None, None, 7]


def test_a_private_unit_comes_back_readable(client: Client) -> None:
    secret = client.with_terms(private=True)
    assert secret.submit(DOUBLE, x=np.ones(1, F32)).result(60)["y"].tolist() == [2]
    job = secret.publish(Job(DOUBLE, [{"x": np.ones(1, F32)}]))
    assert [result.outputs["y"].tolist() for result in job.results()] == [[2]]


def test_a_job_is_cancelled(client: Client, tmp_path: Path) -> None:
    job = client.with_terms(quorum=9).publish(Job(DOUBLE, [{"x": np.ones(1, F32)}]))
    assert "a unit needs 9" in wait_until("a reason", lambda: job.progress().reason)
    with pytest.raises(P2pfleetError, match=f"p2pfleet job cancel {job.id[:12]}"):
        job.remove()
    assert "is not finished" in job.save(tmp_path / "so_far.csv", wait=False).read_text()
    job.cancel()
    assert job.wait().state == "cancelled"
    job.remove()
    with pytest.raises(P2pfleetError, match="is not known to this node"):
        job.progress()


def test_volunteers_learn_what_one_process_learns_though_one_lies(
    own_client: Client, tmp_path: Path
) -> None:
    step, plan = (LEAST_SQUARES, zeros(), line()), {"optimizer": Adam(0.1), "units": 6}
    file = tmp_path / "run.safetensors"
    own_client.fit(*step, rounds=2, checkpoint=file, exact=True, **plan)
    found = own_client.fit(*step, rounds=3, checkpoint=file, **plan)
    alone = fit_here(*step, rounds=3, **plan)
    assert found.losses == alone.losses
    assert found.parameters["w"].tobytes() == alone.parameters["w"].tobytes()
    assert not own_client.status()["jobs"].get("completed"), "its rounds are gone from the disk"


def test_the_node_that_runs_in_the_folder_publishes(client: Client, tmp_path: Path) -> None:
    folder = Path(client.status()["data_dir"])
    with Client(data_dir=folder) as other:
        assert other.status()["pid"] == client.status()["pid"]
        assert other.submit(DOUBLE, x=np.ones(1, F32)).result(60)["y"].tolist() == [2]
        job = other.publish(Job(DOUBLE, [{"x": np.ones(1, F32)}]))
        assert [result.state for result in job.results(final=True)] == ["settled"]
    assert client.status()["pid"]


@pytest.mark.long
def test_without_volunteers_it_says_so(tmp_path: Path) -> None:
    network = tmp_path / "network.toml"
    nobody = f"/ip4/127.0.0.1/tcp/9/p2p/{PEER}"
    save_network(network, NetworkFile(NetworkParameters("lonely", testnet=True), (nobody,)))
    with Client(network, tmp_path / "data", volunteer_timeout_s=2) as lonely:
        error = lonely.submit(DOUBLE, x=np.ones(1, F32)).exception(60)
        assert isinstance(error, P2pfleetError)
        assert str(error).startswith("no volunteer answered in 2 s.")
        job = lonely.publish(Job(DOUBLE, [{"x": np.ones(1, F32)}]))
        with pytest.raises(P2pfleetError, match="no volunteer answered in 2 s"):
            job.wait()


@pytest.mark.long
def test_one_local_volunteer_completes_a_job_and_a_higher_quorum_gets_a_warning() -> None:
    x = np.ones(2, F32)
    with Client.local(1) as alone:
        with pytest.warns(JobWarning, match="only 1 volunteer"):
            alone.with_terms(quorum=2).publish(Job(DOUBLE, [{"x": x}])).cancel()
        assert alone.submit(DOUBLE, x=x).result(120)["y"].tolist() == [2, 2]


# ---- however the interpreter ends ----------------------------------------------------------------

HOLD = """
    import sys, numpy
    from p2pfleet import Client
    client = Client.local(nodes=1).start()
    print(client.status()["data_dir"], flush=True)
"""


def interpreter(*more: str) -> subprocess.Popen[str]:
    """One that holds a local network, and then does ``more``."""
    code = textwrap.dedent(HOLD) + "\n".join(more)
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "-c", code], stdout=pipe, stderr=pipe, text=True)


def processes(folder: str) -> list[psutil.Process]:
    """Those that run nodes below ``folder``."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        if any(folder in part for part in process.info["cmdline"] or ()):
            found.append(process)
    return found


def test_a_killed_interpreter_leaves_no_process() -> None:
    with interpreter("sys.stdin.read() or __import__('time').sleep(600)") as python:
        assert python.stdout is not None
        folder = str(Path(python.stdout.readline().strip()).parent)
        assert len(processes(folder)) == 1
        children = psutil.Process(python.pid).children(recursive=True)
        python.send_signal(signal.SIGKILL)
    wait_until("all nodes have ended", lambda: not processes(folder))
    wait_until("and their children", lambda: not any(child.is_running() for child in children))


@pytest.mark.long
def test_a_script_that_forgets_to_close_ends_in_order() -> None:
    with interpreter("print('done', flush=True)") as python:
        output, errors = python.communicate(timeout=90)
    folder = str(Path(output.splitlines()[0]).parent)
    assert python.returncode == 0
    assert errors == ""
    assert not processes(folder)
    assert not Path(folder).exists()


# ---- the manual ----------------------------------------------------------------------------------


def test_the_code_in_the_python_guide_works(tmp_path: Path) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```$", GUIDE.read_text(), re.DOTALL | re.MULTILINE)
    # The release test runs the scikit-learn example.
    blocks = [block for block in blocks if "sklearn" not in block]
    assert blocks
    for number, block in enumerate(blocks):
        script = tmp_path / f"{number}.py"
        script.write_text(block)
        done = subprocess.run(
            [sys.executable, script],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        assert "1797 images, 99.7% read as labelled" in done.stdout


def test_every_result_is_right_though_four_of_six_volunteers_lie() -> None:
    with Client.local(nodes=6, liars=4) as outnumbered:
        futures = outnumbered.map(DOUBLE, [np.full(2, number, F32) for number in range(150)])
        answers = [future.result(180)["y"].tolist() for future in futures]
    assert answers == [[2 * number] * 2 for number in range(150)]
