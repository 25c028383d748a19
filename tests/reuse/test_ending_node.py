"""A command goes on when the node of another command ends under it."""

import threading
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.api.link import open_embedded, publisher_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir
from tests.e2e.local import running_testnet
from tests.reuse.commands import TEXTS, assert_right, command, embed, vectors
from tests.support.jobs.reuse import once_computed
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]
ROWS = TEXTS[:40]
BEFORE, UNANSWERED, AFTER = "before", "unanswered", "after"
long = pytest.mark.long


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("ending") / "net", 1) as network:
        yield network


@pytest.fixture(autouse=True)
def folder(net, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr("p2pfleet.adapters.control.server.DRAIN_S", 0)
    monkeypatch.setattr("p2pfleet.cli.jobs.reattach.SETTLE_S", 0)
    tiny.text_model(Path("model"))
    net.client(0).call("pause")
    publisher_config(DataDir(tmp_path / "data", net.network))


@contextmanager
def node_that_ends(method, moment):
    """Run another command's node. It ends before or after a call, or between deed and answer."""
    place, ready, leave = DataDir(Path("data").absolute(), None), threading.Event(), trio.Event()
    tokens, call = [], ControlClient.call

    async def serve():
        async with open_embedded(publisher_config(place)) as link:
            real = link.node.methods[method]

            async def unanswered(params):
                await real(params)
                leave.set()
                await trio.sleep_forever()

            link.node.methods[method] = unanswered if moment == UNANSWERED else real
            tokens.append(trio.lowlevel.current_trio_token())
            ready.set()
            await leave.wait()

    def end(name, now):
        if (name, now) == (method, moment) and not leave.is_set():
            tokens[0].run_sync_soon(leave.set)
            thread.join()

    def calling(client, name, /, **params):
        end(name, BEFORE)
        reply = call(client, name, **params)
        end(name, AFTER)
        return reply

    thread = threading.Thread(target=trio.run, args=[serve], daemon=True)
    thread.start()
    assert ready.wait(300)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ControlClient, "call", calling)
        yield
    assert leave.is_set()
    thread.join()


def begun():
    def interrupt():
        raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)

    with once_computed(0, interrupt):
        return embed(ROWS, "--quorum", 1, code=ExitCode.INTERRUPTED)["job"]["id"]


@pytest.mark.parametrize(
    "moment", [pytest.param(BEFORE, marks=long), UNANSWERED, pytest.param(AFTER, marks=long)]
)
def test_a_task_is_steered(moment):
    with node_that_ends("ping", AFTER):
        job = begun()
    with node_that_ends("job_pause", moment):
        assert command("job", "pause", job)["paused"]
    with node_that_ends("job_set", moment):
        assert command("job", "set", job, "--priority", "low")["paused"]
    with node_that_ends("job_resume", moment):
        resumed = command("job", "resume", job)
    assert (resumed["state"], resumed["priority"], len(resumed["parts"])) == ("active", "low", 2)
    with node_that_ends("cancel", moment):
        assert command("job", "cancel", job)["state"] == "cancelled"


@pytest.mark.parametrize(
    ("method", "moment"),
    [
        ("job", UNANSWERED),
        pytest.param("find_rows", AFTER, marks=long),
        pytest.param("submit_part", BEFORE, marks=long),
        pytest.param("submit_part", UNANSWERED, marks=long),
        pytest.param("submit_part", AFTER, marks=long),
        pytest.param("results", UNANSWERED, marks=long),
    ],
)
def test_a_second_task_gets_all_its_rows(net, method, moment):
    net.client(0).call("resume")
    embed(ROWS[:10], "--quorum", 1, output="first.parquet")
    with node_that_ends(method, moment):
        assert embed(ROWS, "--quorum", 1)["reused"] == 10
    assert_right(vectors(), ROWS)
    assert "active" not in {job["state"] for job in command("job", "list", "--own")}


def test_a_change_that_collects_first_is_made():
    job = begun()
    Path("secret").write_text("a passphrase of some length")
    Path("secret").chmod(0o600)
    with node_that_ends("jobs", UNANSWERED):
        command("identity", "export", "moved", "--move", "--passphrase-file", "secret")
    assert (Path("moved").exists(), Path("data/submitted", f"{job}.json").exists()) == (True, True)


@pytest.mark.parametrize("moment", [BEFORE, UNANSWERED])
def test_a_command_that_needs_no_node_reads_the_folder(moment):
    with node_that_ends("machines", moment):
        assert "No node answers" in command("machines", "list")["said"]
