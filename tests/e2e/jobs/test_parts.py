"""A long task is published in parts while later rows are prepared, and is used like one job."""

from __future__ import annotations

import csv
import json
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pfleet import Client, JobWarning, P2pfleetError
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.evidence.reader import read_manifest
from p2pfleet.publishing.node.parts import task_publisher as publisher
from p2pfleet.tasks.pictures import encoder as pictures
from tests.e2e.local import Testnet, node, own_jobs, p2pfleet, running_testnet
from tests.support.e2e.jobs import SCORES, paused, picture, small_parts
from tests.support.waiting import wait_until
from tests.tasks.tiny import picture_model

__all__ = ["small_parts"]

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:the image processor")]

HERE = ("--data-dir", "data")


@pytest.fixture(scope="module")
def net(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testnet]:
    with running_testnet(tmp_path_factory.mktemp("parts") / "net", 2) as network:
        yield network


@pytest.fixture
def running(net: Testnet, tmp_path: Path) -> Iterator[ControlClient]:
    """The publisher's node, which commands and clients share."""
    data = tmp_path / "data"
    with node(
        data, "run", "--profile", "publisher", "--network", net.network, "--data-dir", data
    ) as one:
        yield one.client


def command(*arguments: str | Path, code: int = 0) -> Any:
    done = p2pfleet(*arguments, *HERE, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def scores(file: str) -> list[float]:
    with Path(file).open(encoding="utf-8-sig") as rows:
        return [float(row["score"] or "nan") for row in csv.DictReader(rows)]


def parts_of(job: Any) -> list[str]:
    return [part["job"] for part in job["parts"]]


def test_the_first_result_does_not_wait_for_the_last_row(
    net: Testnet, running: ControlClient
) -> None:
    def idle(job: Any) -> bool:
        return bool(job["parts"][0]["state"] == "completed")

    def rows() -> Iterator[Any]:
        for row in range(90):
            if row == 32:
                (job,) = wait_until("the first part ends", lambda: [*filter(idle, tasks(running))])
                assert (job["state"], job["rows"]["settled"]) == ("active", 16)
            yield None if row == 70 else picture(row)

    bounds = []
    with Client(net.network, "data") as client, pytest.warns(JobWarning, match="1 of 90 rows"):
        found = client.classify("model", rows(), on_bound=bounds.append, quorum=2)

    expected = [*SCORES[:70], np.nan, *SCORES[71:90]]
    np.testing.assert_allclose([one.score or np.nan for one in found], expected, atol=1e-5)
    (job,) = own_jobs(running)
    assert (job["name"], job["state"], len(job["parts"])) == ("classify model", "completed", 3)
    assert job["rows"] == {"total": 89, "computed": 89, "settled": 89}
    assert (bounds[0].rows, bounds[0].wrong_share_max) == (89, job["basis"]["wrong_share_max"])
    shown = command("job", "show", job["id"])
    assert sum(share["votes"] for share in shown["account"]["shares"]) == 2 * job["units"]

    assert command("job", "results", job["id"], "--output", "all")["complete"]
    names = sorted(file.name for file in Path("all/outputs").iterdir())
    assert names == [f"{unit:06d}.npz" for unit in range(job["units"])]
    checked = command("verify", "all")
    assert (checked["parts"], checked["settled"], checked["voters"]) == (3, job["units"], 2)
    assert checked["basis"]["wrong_share_max"] == job["basis"]["wrong_share_max"]
    command("job", "report", job["id"], "--html", "first.html")
    command("verify", "first.html", "--results", "all")
    shutil.copy(f"all/outputs/{names[0]}", f"all/outputs/{names[-1]}")
    assert "in parts/3/" in command("verify", "all", code=1)["problems"][0]
    shutil.rmtree("all/parts/3")
    assert "parts/3/ is missing" in command("verify", "all", code=1)["problems"][0]

    assert "only a part" in str(command("job", "remove", parts_of(job)[1], code=2))
    assert command("job", "remove", job["id"])["removed"] == [job["id"]]
    assert not own_jobs(running)
    assert not list(Path("data/submitted").iterdir())


def test_a_late_fault_loses_no_work_and_leaves_nothing_that_looks_complete(
    net: Testnet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows(fault: int | None) -> Iterator[Any]:
        for row in range(70):
            if row == fault:
                raise OSError("the disk is gone")
            yield picture(row)

    network = ("--network", net.network)
    with Client(net.network, "data") as client, pytest.raises(OSError, match="disk is gone"):
        client.classify("model", rows(68))
    (before,) = command("job", "list", "--own", *network)
    assert command("job", "watch", before["id"], *network, code=1)["state"] == "interrupted"
    saved = command("job", "results", before["id"], "--output", "some.csv", *network, code=1)
    assert not saved["complete"]
    assert "only the first 48 rows" in saved["job"]["reason"]
    np.testing.assert_allclose(scores("some.csv"), SCORES[:48], atol=1e-5)
    assert "only the first rows" in command("verify", "some.csv", code=1)["problems"][0]
    assert "again" in str(command("job", "retry", before["id"], *network, code=2))

    monkeypatch.setattr(publisher, "KEPT_INPUT_BYTES", 0)
    with Client(net.network, "data") as client:
        found = client.classify("model", rows(None))
    np.testing.assert_allclose([one.score for one in found], SCORES[:70], atol=1e-5)
    after = command("job", "results", before["id"], "--output", "all", *network)["job"]
    assert (after["state"], parts_of(after)[:-1]) == ("completed", parts_of(before))
    packs = FilePacks(Path("data/packs"), 2**30)
    tables = (read_manifest(Path(folder)).manifest.table for folder in ("all", "all/parts/3"))
    assert [packs.has(decode_table(packs.read(one)).packs[0]) for one in tables] == [False, True]
    packs.close()


@pytest.mark.long
def test_a_changed_input_adds_a_part_and_cancel_and_retry_cover_all_parts(
    net: Testnet, running: ControlClient
) -> None:
    order = [*range(20), 100, *range(21, 40)]
    with paused(net), Client(net.network, "data", volunteer_timeout_s=None) as client:
        jobs = []
        for rows in (range(40), order):
            with ended_once(running, lambda job: job["prepared"] and parts_of(job) not in jobs):
                client.classify("model", map(picture, rows))
            jobs.append(parts_of(tasks(running)[0]))
        assert jobs[1][:2] == jobs[0]
        assert running.call("job", job=jobs[1][2])["rows"]["total"] == 1
        cancelled = command("job", "cancel", jobs[1][0])
        assert [part["state"] for part in cancelled["parts"]] == ["cancelled"] * 3

    again = command("job", "retry", jobs[1][0], "--output", "all.csv")

    assert again["rows"] == {"total": 40, "failed": 0}
    np.testing.assert_allclose(scores("all.csv"), [SCORES[row] for row in order], atol=1e-5)
    assert command("verify", "all.csv")["basis"] == again["basis"]
    lines = p2pfleet("job", "list", "--own", *HERE).stdout.splitlines()
    (listed,) = (line for line in lines if "completed" in line)
    assert listed.startswith(jobs[1][0][:12]), "the retry is shown as the job that it completes"
    assert command("job", "watch", jobs[1][0])["with_retries"]["rows"]["settled"] == 40
    assert set(running.call("follow", job=jobs[1][0], retries=True)["letters"]) == {"s"}
    (public,) = running.call("public", publishers=[again["job"]["publisher"]])["jobs"]
    assert (public["name"], public["items"], public["done"]) == ("classify model", 40, 40)


def tasks(running: ControlClient) -> list[Any]:
    return [job for job in own_jobs(running) if "parts" in job]


@contextmanager
def ended_once(running: ControlClient, holds: Any) -> Iterator[None]:
    """End the client's wait with its error for missing volunteers, once a task's view ``holds``."""

    def check(*_: object) -> None:
        if any(map(holds, tasks(running))):
            raise P2pfleetError("enough")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pfleet.api.job.TrioJob._check_volunteers", check)
        patch.setattr("p2pfleet.api.job.LOOK_S", 0.1)
        with pytest.raises(P2pfleetError, match="enough"):
            yield


@pytest.mark.long
def test_preparation_stops_one_part_ahead_of_two_open_jobs(
    net: Testnet, running: ControlClient
) -> None:
    read, looks = [], []

    def rows() -> Iterator[Any]:
        for row in range(260):
            read.append(row)
            yield picture(row)

    def stalled(job: Any) -> bool:
        looks.extend([job] * (len(read) >= 128 and len(job["parts"]) > 1))
        return len(looks) > 20

    client = Client(net.network, "data", volunteer_timeout_s=None)
    with paused(net), client, ended_once(running, stalled):
        client.classify("model", rows())
    (job,) = tasks(running)
    assert (len(job["parts"]), len(read)) == (2, 16 + 32 + 64 + 16)
    assert command("job", "cancel", job["id"])["state"] == "cancelled"


@pytest.mark.long
def test_the_command_cuts_a_long_folder_unless_an_option_needs_all_rows(net: Testnet) -> None:
    picture_model(Path("large"), side=224)
    Path("photos").mkdir()
    for row in range(260):
        Image.fromarray(picture(row)).save(f"photos/{row}.png")
    Path("photos/last.png").write_text("no picture")
    classify = ("classify", "large", "photos", "--network", net.network, "--output", "a.csv")

    assert "--strict" in str(command(*classify, "--strict", code=1))
    assert not list(Path("data").glob("submitted/*"))
    estimate = command(*classify, "--dry-run")
    assert estimate["sampled_share"] == pytest.approx(128 / 261)
    assert (estimate["rows"], estimate["units"]) == pytest.approx((260, 260), abs=1)
    local = p2pfleet("classify", "large", "photos", "--local", "--output", "b.csv", "--json")
    assert [part["units"] for part in json.loads(local.stdout)["job"]["parts"]] == [128, 132]
    assert set(re.findall(r"of (\d+) pictures computed", local.stderr)) in ({"261"}, {"261", "260"})
    np.testing.assert_allclose(scores("b.csv"), [*SCORES, np.nan], atol=1e-3)
    done = command(*classify, "--anew")

    assert [part["units"] for part in done["job"]["parts"]] == [128, 132]
    assert done["rows"] == {"total": 261, "failed": 1}
    assert any("1 of 261 rows" in text for text in done["warnings"])
    np.testing.assert_allclose(scores("a.csv"), [*SCORES, np.nan], atol=1e-3)
    checked = command("verify", "a.csv")
    assert (checked["parts"], checked["settled"], checked["voters"] > 0) == (2, 260, True)


@pytest.mark.long
def test_an_unfinished_job_with_all_rows_is_resumed_whole(
    net: Testnet, running: ControlClient
) -> None:
    Path("photos").mkdir()
    for row in range(40):
        Image.fromarray(picture(row)).save(f"photos/{row}.png")
    with Client(net.network, "data") as client:
        with paused(net), pytest.MonkeyPatch.context() as patch:
            patch.setattr(pictures, "FIRST_PART_PICTURES", 10**6)
            patch.setattr("p2pfleet.api.task_rows.TaskRows.collect", lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                client.classify("model", "photos")
        assert len(client.classify("model", "photos")) == 40
    (job,) = own_jobs(running)
    assert (job["state"], "parts" in job) == ("completed", False)
