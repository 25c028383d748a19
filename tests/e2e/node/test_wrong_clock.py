"""Real nodes of a closed network whose wall clock is wrong, and is corrected while they run."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time

import pytest

from p2pfleet.adapters.control.client import ControlClient
from tests.e2e.local import COMMAND, affine_model, document, finished, inputs, p2pfleet
from tests.support.e2e.nodes import LIBRARY
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.skipif(LIBRARY is None, reason="needs Debian's package libfaketime"),
]


def set_clock(folder, offset):
    fresh = folder.with_suffix(".new")
    fresh.write_text(f"{offset}\n")
    fresh.replace(folder.with_suffix(".clock"))


@contextlib.contextmanager
def running(folder, offset, port=0):
    """Run the node of ``folder`` with its wall clock off by ``offset``; yields its client."""
    set_clock(folder, offset)
    faked = {
        "LD_PRELOAD": str(LIBRARY), "FAKETIME_TIMESTAMP_FILE": str(folder.with_suffix(".clock")),
        "FAKETIME_CACHE_DURATION": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1",
    }  # fmt: skip
    command = [*COMMAND, "run", "--data-dir", folder, "--listen", f"/ip4/127.0.0.1/tcp/{port}"]
    with subprocess.Popen(command, env=os.environ | faked) as process:
        try:
            client = ControlClient(folder)
            wait_until(f"{folder.name} answers", client.alive)
            yield client
        finally:
            process.terminate()


def configure(folder, *lines):
    (folder / "node.toml").write_text("\n".join(("mdns = false", *lines, "")))


@pytest.mark.parametrize("who", ["volunteer", "publisher"])
@pytest.mark.parametrize(("offset", "words"), [("-3d", "3 days behind"), ("+30d", "30 days ahead")])
def test_status_names_the_clock_and_the_job_finishes_once_it_is_corrected(
    tmp_path, who, offset, words
):
    owner, member, network = tmp_path / "publisher", tmp_path / "volunteer", tmp_path / "net.toml"
    document("network", "create", network, "--name", "home", "--closed", "--data-dir", owner)
    document("init", "--profile", "publisher", "--network", network, "--data-dir", owner)
    configure(owner, 'roles = ["publisher"]')
    with running(owner, "+0") as publisher:
        address = publisher.call("status")["addresses"][0]
        document("network", "add-bootstrap", network, address, "--data-dir", owner)
        invitation = tmp_path / "invitation"
        document("network", "invite", network, "--output", invitation, "--data-dir", owner)
        document("network", "join", invitation, "--data-dir", member)
        document("init", "--agree", "--data-dir", member)
        configure(member, "[energy]", 'based_on = "none"')
        with running(member, "+0") as volunteer:
            wait_until("it is admitted", lambda: volunteer.call("status")["network"]["member"])
        model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 4)
        submit = ("submit", model, *files, "--data-dir", owner, "--own-cores", "0", "--quorum")
        job = document(*submit, "1")["job"]["id"]

    wrong = tmp_path / who
    offsets = {owner: "+0", member: "+0", wrong: offset}
    with (
        running(owner, offsets[owner], address.split("/")[4]) as publisher,
        running(member, offsets[member]) as volunteer,
    ):
        wait_until(
            "status names the clock",
            lambda: words in p2pfleet("status", "--data-dir", wrong).stdout,
        )
        assert volunteer.call("status")["network"]["member"]
        assert publisher.call("job", job=job)["state"] == "active"
        refused = p2pfleet(*submit, "2")
        assert (refused.returncode, "clock" in refused.stderr) == (1, True)
        set_clock(wrong, "+0")
        corrected = time.monotonic()
        for client in (publisher, volunteer):
            wait_until("it has a peer", lambda client=client: client.call("status")["peers"])
        met = time.monotonic()
        view = finished(publisher, job)
        print(f"peers after {met - corrected:.1f} s, job {time.monotonic() - corrected:.1f} s")
        assert (view["state"], view["settled"]) == ("completed", 4)
        assert "clock" not in p2pfleet("status", "--data-dir", wrong).stdout.split()
