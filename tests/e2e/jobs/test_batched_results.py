"""The results of batched jobs, from real nodes: users see items everywhere."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import TensorProto, helper

from p2pfleet import Client, Job, P2pfleetError
from p2pfleet.adapters.control.client import ControlClient
from tests.e2e.local import document, publisher, running_testnet
from tests.sandbox import models

pytestmark = pytest.mark.e2e

ITEMS, BATCH, FAILING = 47, 10, [13, 46]
GOOD = [item for item in range(ITEMS) if item not in FAILING]
PICK = models.model(
    [helper.make_node("Gather", ["table", "x"], ["y"])],
    [("x", TensorProto.INT64, ["n"])],
    [("y", TensorProto.FLOAT, ["n"])],
    {"table": np.arange(ITEMS, dtype=np.float32) * 2},
)
COUNT = models.model(
    [helper.make_node("Range", ["zero", "x", "one"], ["y"])],
    [("x", TensorProto.INT64, [])],
    [("y", TensorProto.INT64, ["n"])],
    {"zero": np.array(0), "one": np.array(1)},
)


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    folder = tmp_path_factory.mktemp("batches")
    with (
        running_testnet(folder / "NET", nodes=2) as net,
        publisher(folder / "owner", net.network) as node,
    ):
        yield node


@pytest.fixture(scope="module", params=[False, True], ids=["public", "private"])
def job(request, owner):
    """A finished job in which two items index past the end of the model's table."""
    indexes = np.arange(ITEMS)
    indexes[FAILING] = 1000
    with Client(data_dir=owner.data_dir, volunteer_timeout_s=None) as client:
        job = client.publish(
            Job(PICK, {"x": indexes}, split="0:1", batch=BATCH, private=request.param)
        )
        job.streamed = list(job.results())
        yield job


def test_each_item_has_its_own_result_or_failure(job):
    for results in (job.streamed, list(job.results(final=True))):
        assert sorted(result.index for result in results) == list(range(ITEMS))
        values = {one.index: one.outputs["y"].item() for one in results if one.state != "failed"}
        assert values == {item: 2 * item for item in GOOD}
        assert len({result.name for result in results}) == ITEMS
        assert all("out of data bounds" in one.reason for one in results if one.index in FAILING)
    progress = job.wait()
    assert (progress.units, progress.settled, progress.failed, progress.open) == (47, 45, 2, 0)
    proofs = job.certificates
    assert sorted(proofs) == GOOD
    assert (proofs[45]["unit"], proofs[45]["batch"]) == (45, 4)
    rows = job.table().to_pylist()
    assert [row["unit"] for row in rows if row["error"]] == FAILING


def test_the_node_shows_items(job, owner):
    client = ControlClient(owner.data_dir)
    view, account = client.call("job", job=job.id), client.call("account", job=job.id)
    assert (view["units"], view["done"], view["batch"]) == (ITEMS, ITEMS, BATCH)
    assert [failure["unit"] for failure in view["failures"]] == FAILING
    assert view["basis"]["settled"] == view["settled"] == len(GOOD)
    assert sum(account["replicas"].values()) == ITEMS
    assert account["course"]["progress"][-1][1:] == [ITEMS, ITEMS]
    assert view in client.call("jobs")


def test_the_dashboard_gets_a_letter_for_each_item(job, owner):
    letters = ControlClient(owner.data_dir).call("follow", job=job.id)["letters"]
    assert letters == "".join("f" if item in FAILING else "s" for item in range(ITEMS))


def test_unit_run_runs_one_item(job, owner):
    client = ControlClient(owner.data_dir)
    good, failed = (client.call("unit_run", job=job.id, unit=item) for item in (45, 46))
    assert (good["outputs"][0]["first"], good["agrees"], good["state"]) == ([90], True, "settled")
    assert (failed["inputs"][0]["first"], failed["state"]) == ([1000], "failed")
    assert "out of data bounds" in failed["fault"]["reason"]
    with pytest.raises(P2pfleetError, match="from 0 to 46"):
        client.call("unit_run", job=job.id, unit=ITEMS)


def test_an_item_shows_the_certificate_of_its_batch(job, owner):
    client = ControlClient(owner.data_dir)
    good, failed = (client.call("certificate", job=job.id, unit=item) for item in (45, 46))
    assert (good["state"], good["valid"], good["batch"]) == ("settled", True, 7)
    assert good["digest"] == failed["digest"] == job.certificates[45]["digest"]
    assert (failed["state"], "out of data bounds" in failed["reason"]) == ("failed", True)
    with pytest.raises(P2pfleetError, match="from 0 to 46"):
        client.call("certificate", job=job.id, unit=ITEMS)


def test_the_folder_and_the_page_verify(job, owner, tmp_path):
    here = ("--data-dir", owner.data_dir)
    page = tmp_path / "report.html"
    document("job", "report", job.id, "--html", page, *here)
    job.save(tmp_path / "results")
    found = document("verify", page, "--results", tmp_path / "results", *here)
    assert (found["format"], found["units"], found["outputs"], found["failed"]) == (3, 47, 45, 2)
    assert np.load(tmp_path / "results" / "outputs" / "000045.npz")["y"].item() == 90


def test_a_retry_fills_in_the_items_that_failed_inside_batches(owner, tmp_path):
    sizes = np.arange(1, 13)
    sizes[[5, 11]] = 200_000  # 1.6 MB of output each
    with Client(data_dir=owner.data_dir, volunteer_timeout_s=None) as client:
        inputs = [{"x": np.array(size)} for size in sizes]
        job = client.publish(Job(COUNT, inputs, batch=4, output_mb=1))
        assert (job.wait().settled, job.progress().failed) == (10, 2)
        here = ("--data-dir", owner.data_dir)
        document("job", "retry", job.id, "--output-mb", "8", "--output", tmp_path / "all", *here)
        again = document("unit", "show", job.id, "11", *here)
        assert (again["state"], again["valid"], again["unit"]) == ("settled", True, 11)
        assert again["published_in"] != job.id
        with np.load(job.save(tmp_path / "all.npz")) as data:
            assert data["y"].tolist() == [value for size in sizes for value in range(size)]
    assert [one["certified"] for one in document("verify", tmp_path / "all", *here)["retries"]] == [
        2
    ]
