"""For whom a volunteer works is its owner's choice: real nodes, changed while they run."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.local import affine_model, document, finished, inputs
from tests.e2e.small_network import small_network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

WINDOW_S = 60.0
TURNS = 8


@pytest.mark.long
def test_a_job_completes_on_others_when_a_volunteer_denies_its_publisher(tmp_path: Path) -> None:
    model = affine_model(tmp_path / "model.onnx", layers=40, width=256)
    (data,) = inputs(tmp_path / "in", 1, rows=256 * 120, width=256)
    (few,) = inputs(tmp_path / "few", 1, rows=12, width=256)
    with small_network(tmp_path / "net") as net:
        # At full speed, either could finish the job before the publisher is denied.
        stays, leaves = net.volunteer(), net.volunteer(cpu_percent=3)
        stays.client.call("pause")
        owner = net.owner.client.call("status")["peer"]
        folder = leaves.node.data_dir
        terms = {"purpose": "tells numbers apart", "subject": "mathematics", "licence": "MIT"}
        job = net.submit(model, [data], split="0:256", quorum=1, **terms)
        wait_until("it has done some units", lambda: leaves.status()["executed"])
        (shown,) = leaves.status()["works_on"]
        assert {key: shown[key] for key in terms} == terms

        found = document("work", "deny", owner, "--data-dir", folder)
        assert [(one["works"], one["claimed"], one["reason"]) for one in found["jobs"]] == [
            (False, 0, "its publisher is denied here")
        ]
        leaves.client.call("configure", cpu_percent=100)
        # A child that was between two units stays for a minute, frozen.
        wait_until("nothing runs any more", lambda: not leaves.computing(0), 5)
        executed = leaves.status()["executed"]
        assert 0 < executed < 120
        stays.client.call("resume")
        over = finished(net.owner.client, job)
        assert (over["state"], over["settled"]) == ("completed", 120)
        assert leaves.status()["executed"] == executed
        records = net.records()
        assert all(contradicted == 0 for _, contradicted in records.values())
        assert records[stays.peer][0] > records.get(leaves.peer, (0, 0))[0]

        # It lasts, whatever becomes of the process.
        leaves.node.kill()
        leaves.node.start()
        wait_until("it is back", lambda: leaves.status()["peers"] >= 2)
        stays.client.call("pause")
        second = net.submit(model, [few], split="0:1", quorum=1, name="second")
        wait_until(
            "it declines the job",
            lambda: any(
                (one["id"], one["reason"]) == (second, "its publisher is denied here")
                for one in leaves.client.call("jobs")
            ),
        )
        stays.client.call("resume")
        finished(net.owner.client, second)
        assert leaves.status()["executed"] == 0
        found = document("work", "--data-dir", folder)
        assert [one["allowed"] for one in found["publishers"] if one["peer"] == owner] == [False]

        # And it can be taken back.
        document("work", "reset", owner, "--data-dir", folder)
        stays.client.call("choose", strangers=False)
        before = stays.status()["executed"]
        third = net.submit(model, [few], split="0:1", quorum=1, name="third")
        finished(net.owner.client, third)
        assert leaves.status()["executed"] == 12
        assert stays.status()["executed"] == before


@pytest.mark.long
def test_two_publishers_share_a_volunteer_by_weight_however_many_jobs_they_have(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    # The quick job must outlast the measurement, also on a fast machine.
    quick = affine_model(tmp_path / "quick.onnx", layers=400, width=256)
    slow = affine_model(tmp_path / "slow.onnx", layers=2400, width=256)
    (data,) = inputs(tmp_path / "in", 1, rows=16 * 12_000, width=256)
    with small_network(tmp_path / "net") as net:
        other = net.publisher()
        volunteer = net.volunteer()
        many, one = (node.client.call("status")["peer"] for node in (net.owner, other))
        wait_until("it knows both", lambda: volunteer.status()["peers"] >= 2)
        volunteer.client.call("choose", peer=one, share=2)
        # Both begin at the same moment: who comes later is owed something, and gets more at first.
        volunteer.client.call("pause", for_ms=None)
        for number in range(3):
            net.submit(slow, [data], split="0:16", name=f"job {number}")
        net.submit(quick, [data], by=other, split="0:16")
        wait_until("it knows all jobs", lambda: len(volunteer.client.call("jobs")) == 4)
        volunteer.client.call("resume")

        def used() -> dict[str, float]:
            rows: list[dict[str, Any]] = volunteer.client.call("work")["publishers"]
            return {row["peer"]: row["core_s"] for row in rows}

        def served_alone(peer: str, rival: str) -> dict[str, float] | None:
            first = used()
            time.sleep(0.2)
            then = used()
            return then if then[peer] > first[peer] and then[rival] == first[rival] else None

        def next_turn() -> dict[str, float]:
            """Return the seconds used when the slot next passes from ``many`` to ``one``."""
            wait_until("the turn of the three jobs", lambda: served_alone(many, one))
            return wait_until("the turn of the single job", lambda: served_alone(one, many))

        wait_until("it works for both", lambda: min(used().get(p, 0) for p in (many, one)) > 1)
        # A turn lasts as long as ten loads of the model, so longer on a busy machine. A window of
        # fixed length would end anywhere within one; this one spans whole turns.
        before = after = next_turn()
        began, turns = time.monotonic(), 0
        while turns < TURNS or time.monotonic() - began < WINDOW_S:
            after, turns = next_turn(), turns + 1
        took_s = time.monotonic() - began
        got = {peer: after[peer] - before[peer] for peer in (many, one)}
        with capsys.disabled():
            print(
                f"\nshares 1 : 2, 3 jobs against 1, units 6 : 1: in {took_s:.0f} s "
                f"({turns} turns) {got[many]:.1f} s and {got[one]:.1f} s of one core"
            )
        assert sum(got.values()) > 0.8 * took_s, "the core is not idle"
        assert abs(got[one] / sum(got.values()) - 2 / 3) < 0.06
