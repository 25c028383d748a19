"""One vote of a worker decides a row, but only if the owner has said that it is hers."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.reuse.commands import TEXTS, assert_right, command, embed, invoke, vectors
from tests.support.e2e.workers import Lab
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]


def test_only_the_owner_makes_a_worker_her_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "owner"))
    tiny.text_model(Path("model"))
    with ExitStack() as stack:
        peer = Lab(tmp_path, stack, invite=["--workers"]).worker().client.call("status")["peer"]
        wait_until("it is listed", lambda: " on " in invoke("network", "members", "list").output)
        assert "(your worker)" in invoke("network", "members", "list").output
        done = embed(TEXTS[:900], "--wait-for-peers")
        assert_right(vectors(), TEXTS[:900])
        assert (done["one_signature"] > 0, 0 < done["job"]["basis"]["wrong_share_max"] <= 0.01) == (
            True,
            True,
        )
        for said in (done["said"], invoke("verify", "out.parquet").output):
            assert "the signature of one of the publisher's own machines" in said
        assert "second vote" not in done["said"]
        assert embed(TEXTS[:900])["reused"] == 900

        undone = command("network", "members", "workers", "--undo", peer)["members"]
        assert not any(one.get("worker") for one in undone)
        done = embed(TEXTS[900:], "--audit", 0.1, "--wait-for-peers")
        assert (done["one_signature"], f"members workers {peer}" in done["said"]) == (0, True)
        command("network", "members", "workers", peer)
        assert [one["status"] for one in command("reputation")] == ["own machine"]
