"""Steering a task on a running node: what is refused, and what survives a crash or a retry."""

from pathlib import Path

import numpy as np
import pytest

from p2pfleet.core.errors import ExitCode, P2pfleetError
from tests.e2e.local import affine_model, publisher, running_testnet
from tests.reuse.commands import TEXTS, assert_right, command, embed, vectors
from tests.support.jobs.reuse import once_computed
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]
ROWS = TEXTS[:40]


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("steering") / "net", 1) as network:
        yield network


@pytest.fixture(autouse=True)
def node(net, tmp_path, monkeypatch):
    """A publisher whose one volunteer is paused."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    tiny.text_model(Path("model"))
    net.client(0).call("pause")
    with publisher(tmp_path / "data", net.network) as running:
        yield running


def begun(*options):
    def interrupt():
        raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)

    with once_computed(0, interrupt):
        return embed(ROWS, "--quorum", 1, *options, code=ExitCode.INTERRUPTED)["job"]["id"]


def finish(net, job):
    net.client(0).call("resume")
    command("job", "watch", job)
    done = command("job", "results", job, "--output", "out.parquet")
    assert_right(vectors(), ROWS)
    assert command("verify", "out.parquet")["basis"] == done["basis"]
    assert done["basis"]["own"] == 0
    return done["job"]


def test_a_pause_and_a_new_priority_survive_a_crash_and_the_same_command(net, node):
    job = begun()
    command("job", "pause", job)
    command("job", "set", job, "--priority", "low")
    assert command("status")["jobs"] == {"active": 0, "stopped": 1}
    node.kill()
    node.start()
    assert command("job", "show", job)["paused"]
    assert "not over" in command("job", "remove", job, code=1)["error"]["message"]
    assert begun() == job
    shown = command("job", "show", job)
    assert (shown.get("paused"), command("job", "show", shown["parts"][-1]["job"])["priority"]) == (
        None, "low",
    )  # fmt: skip
    assert begun("--priority", "high") == job
    assert finish(net, job)["priority"] == "high"


def test_an_expired_task_goes_on_with_a_later_expiry(net):
    job = begun("--expires-h", 0.0005)
    assert command("job", "watch", job, code=1)["state"] == "expired"
    assert command("job", "set", job, "--expires-h", 5)["state"] == "active"
    assert len(finish(net, job)["parts"]) == 2


def test_an_expired_task_is_resumed_and_its_retry_can_be_steered(net):
    job = begun("--expires-h", 0.0005)
    assert command("job", "watch", job, code=1)["state"] == "expired"
    assert "job resume" in command("job", "pause", job, code=1)["error"]["advice"]
    command("job", "retry", job)
    changed = command("job", "set", job, "--expires-h", 5)
    assert (changed["state"], "retries" in changed, len(changed["parts"])) == ("active", False, 3)
    finish(net, job)


def test_removing_a_job_takes_its_retries_along():
    job = begun()
    command("job", "cancel", job)
    assert "was cancelled" in command("job", "resume", job, code=2)["error"]["message"]
    retry = command("job", "retry", job)["job"]["id"]
    assert "not over" in command("job", "remove", job, "--yes", code=1)["error"]["message"]
    command("job", "cancel", job)
    assert command("job", "remove", job)["removed"] == [job]
    assert command("job", "list", "--own") == []
    command("job", "remove", retry)  # as a loop over the listed ids does
    assert not Path("data/submitted", f"{retry}.json").exists()


def test_what_cannot_be_steered_is_refused_with_another_way():
    np.save("x.npy", np.ones((1, 16), np.float32))
    plain = command("submit", affine_model(Path("affine.onnx").absolute()), "x.npy")["job"]["id"]
    for job in (plain, begun("--budget", 99)):
        assert "job retry" in command("job", "pause", job, code=2)["error"]["advice"]
        assert command("job", "show", job)["state"] == "active"
    assert "--priority" in command("job", "set", plain, code=2)["error"]["advice"]
