"""The owner returns three weeks after she has detached her tasks."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.hosted_locally import LocalProject, blobs_of
from tests.e2e.local import COMMAND, NodeProcess, sandboxes_stopped
from tests.ports import free_port
from tests.reuse.commands import TEXTS, assert_right, command, vectors
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = pytest.mark.e2e

DETACH = "--detach", "--own-cores", "0"
LATER = [
    sys.executable, "-c",
    "import time; now, ahead = time.time_ns, 21 * 86_400 * 10**9\n"
    "time.time_ns, time.time = lambda: now() + ahead, lambda: (now() + ahead) / 1e9\n"
    "from p2pfleet.cli.main import main; main()",
]  # fmt: skip


def later(*arguments, code=0):
    line = [*LATER, *map(str, arguments), "--json"]
    done = subprocess.run(line, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def start_later(node: NodeProcess) -> None:
    node._arguments = [*LATER, *node._arguments[len(COMMAND) :]]
    node.start()


def states(node):
    return {one["state"] for one in node.client.call("jobs")}


def is_kept(host, job):
    view = host.client.call("job", job=job)
    return view["custody"]["outputs_kept"] == view["units"]


def evict(node, job):
    with closing(FilePacks(node.data_dir / "packs", 2**40)) as packs:
        assert packs.remove(bytes.fromhex(job))


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TextEncoder, "window", 256)
    monkeypatch.setattr("p2pfleet.publishing.command.task_request.DETACHED_PART_UNITS", 1)
    tiny.text_model(Path("model"))


def test_job_results_gets_the_rows_from_a_host_that_has_unloaded_them(tmp_path):
    Path("in.txt").write_text("\n".join(TEXTS[:40]))
    with LocalProject(tmp_path, closed=True) as project:
        (host,), here = project.hosts, ("--data-dir", project.laptop)
        job = command("embed", "model", "in.txt", *DETACH, *here)["job"]["id"]
        ann, bob = (project.volunteer(name) for name in ("ann", "bob"))
        wait_until("the host has all outputs", lambda: is_kept(host, job))
        for node in (ann, bob, host):
            node.stop()
        for node in (host, ann):  # the host believes its clock only with a peer
            start_later(node)
        wait_until("the job has expired", lambda: states(host) == {"expired"})
        ann.stop()
        done = later("job", "results", job, "--output", "out.parquet", *here)
        assert_right(vectors(), TEXTS[:40])
        assert done["basis"]["own"] == 0


@pytest.mark.long
def test_a_host_keeps_finished_rows_and_deletes_inputs(tmp_path):
    texts = {"parts": TEXTS[:512], "evicted": TEXTS[512:], "brief": [TEXTS[0] + " " + TEXTS[1]]}
    with LocalProject(tmp_path) as project:
        (host,), here = project.hosts, ("--data-dir", project.laptop)

        def detach(name, *options):
            Path(f"{name}.txt").write_text("\n".join(texts[name]))
            return command("embed", "model", f"{name}.txt", *DETACH, *options, *here)["job"]

        parts, brief = detach("parts"), detach("brief", "--expires-h", "400")
        evicted = detach("evicted")
        assert (len(parts["parts"]), "kept_ms" in parts, "kept_ms" in brief) == (2, True, False)
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]
        jobs = [brief["id"], *(one["job"] for one in parts["parts"] + evicted["parts"])]
        wait_until("the host has all outputs", lambda: all(is_kept(host, one) for one in jobs))
        for one in volunteers:
            one.stop()
        own = project.laptop / "packs" / "blobs"
        inputs = {one.name for one in own.rglob("*")} & {one.name for one in blobs_of(host)}
        host.stop()
        shutil.rmtree(volunteers[1].data_dir)

        for node in (host, volunteers[0]):
            start_later(node)
        wait_until("all jobs have expired", lambda: states(host) == {"expired"})
        wait_until(
            "only the model is left of the inputs",
            lambda: len(inputs & {one.name for one in blobs_of(host)}) == 1,
        )
        volunteers[0].stop()
        host.stop()
        evict(host, evicted["parts"][0]["job"])
        host.start()
        assert "results wait: 4" in host.client.call("status")["reason"]
        listed = {
            one["id"]: one for one in later("status", *here, code=ExitCode.NO_NODE)["unfinished"]
        }
        assert "are kept" in listed[parts["id"]]["notice"]
        assert "are kept" not in listed[brief["id"]]["notice"]

        done = later("job", "results", parts["id"], "--output", "out.parquet", *here)
        assert_right(vectors(), texts["parts"])
        assert done["basis"]["rows"]["executed"] >= 300
        later("verify", "out.parquet", "--publisher", done["job"]["publisher"])
        lost = later("job", "results", brief["id"], "--output", "brief.parquet", *here, code=1)
        assert lost["job"]["state"] == "expired"
        again = later("embed", "model", "evicted.txt", "--output", "again.parquet", *here)
        assert (again["job"]["id"], len(again["job"]["parts"])) == (evicted["id"], 3)
        assert_right(vectors("again.parquet"), texts["evicted"])
        wait_until("the host has only the model", lambda: len(blobs_of(host)) == 1)


@pytest.mark.long
def test_without_a_host_the_same_command_collects_from_the_volunteers(tmp_path):
    network, parameters = tmp_path / "network.toml", NetworkParameters("testnet-away", testnet=True)
    save_network(network, NetworkFile(parameters))
    Path("in.txt").write_text("\n".join(TEXTS[:768]))
    with ExitStack() as stack:
        volunteers = []
        for folder in (tmp_path / name for name in ("ann", "bob", "cat")):
            listen = f"/ip4/127.0.0.1/tcp/{free_port()}"
            options = "--data-dir", folder, "--network", network, "--listen", listen
            volunteers.append(node := NodeProcess(folder, "run", *options))
            stack.callback(node.stop)
            node.start()
            entry = volunteers[0].client.call("status")["addresses"][0]
            save_network(network, NetworkFile(parameters, (entry,)))
        here = "--data-dir", tmp_path / "laptop", "--network", network
        with sandboxes_stopped(*(one.client for one in volunteers)):
            job = command("embed", "model", "in.txt", *DETACH, *here)["job"]

        def is_done(node):
            return all(one["open"] == 0 for one in node.client.call("jobs"))

        wait_until("all rows are computed", lambda: all(map(is_done, volunteers)))
        for node in volunteers:
            node.stop()
        for node in volunteers:
            start_later(node)
        for node in volunteers:
            wait_until("the job has expired", lambda node=node: states(node) == {"expired"})
        done = later("embed", "model", "in.txt", "--output", "out.parquet", "--own-cores", 0, *here)
        assert done["job"]["id"] == job["id"]
        assert_right(vectors(), TEXTS[:768])
        assert [one.client.call("status")["executed"] for one in volunteers] == [0, 0, 0]
        wait_until("only the model is left", lambda: all(len(blobs_of(n)) == 1 for n in volunteers))
