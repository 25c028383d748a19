"""After a job, no file of a volunteer or host has a row of it."""

from __future__ import annotations

import re
import shutil

import numpy as np
import pytest

from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core.model.ids import cid_text
from p2pfleet.core.wire.tables import decode_table, options_of
from p2pfleet.runtime.crypto.signing import stored_manifest
from tests.e2e.hosted_locally import LocalProject, blobs_of, executed
from tests.e2e.local import finished, p2pfleet
from tests.support.e2e.marked_data import INPUT, OUTPUT, QUOTED, UNITS, count, found, job_files
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(
    ("end", "width"),
    [
        ("results", 200_000),
        pytest.param("results", 64, marks=pytest.mark.long),  # then packs are fetched whole
        pytest.param("cancel", 1_200_000, marks=pytest.mark.long),
    ],
)
def test_rows_stay_until_the_job_ends_and_then_go_also_where_a_node_was_off(tmp_path, end, width):
    model, files = job_files(tmp_path, width)
    anything = b"%s|%s|%d" % (INPUT, OUTPUT, QUOTED)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = project.owner("submit", model, *files, "--batch", "1", "--detach")["job"]["id"]
        nodes = [host, on := project.volunteer("on"), off := project.volunteer("off")]
        for node in nodes:
            wait_until("it has the outputs", lambda node=node: count(OUTPUT, node) == UNITS)
            wait_until("it has the failure", lambda node=node: count(b"details are withheld", node))
            assert not count(b"%d" % QUOTED, node)
        wait_until(
            "all is certified", lambda: host.client.call("job", job=job)["certified"] == UNITS
        )
        assert min(executed(on), executed(off)) >= UNITS
        off.kill()
        host.stop()
        host.start()
        assert (count(INPUT, host), count(OUTPUT, host)) == (UNITS + 1, UNITS)

        saving = ("--output", tmp_path / "out") if end == "results" else ()
        if saving:
            p2pfleet("job", "watch", job, "--wait-for-peers", "--data-dir", project.laptop)
        done = p2pfleet("job", end, job, *saving, "--data-dir", project.laptop)
        if saving:
            rows = [np.load(one)["y"].tobytes() for one in (tmp_path / "out").rglob("*.npz")]
            assert len(set(re.findall(OUTPUT, b"".join(rows)))) == UNITS, done.stderr
        wait_until("running nodes have deleted it", lambda: not found(anything, host, on))
        assert count(OUTPUT, off) == UNITS
        off.start()  # while the publisher is off
        wait_until("the other has deleted it", lambda: not found(anything, off))
        for node in nodes:
            node.stop()
            assert [blob.read_bytes() for blob in blobs_of(node)] == [model.read_bytes()]
        assert found(anything, *nodes) == {}


def pieces(blob):
    """Cut a file into runs of 24 bytes, without those that could occur by chance."""
    data = blob.read_bytes()
    runs = (data[at : at + 24] for at in range(0, len(data) - 24, max(24, len(data) // 40)))
    return {one for one in runs if len(set(one)) > 12}


@pytest.mark.long
@pytest.mark.parametrize(
    ("task", "rows"),
    [
        (("embed", "hf:Xenova/all-MiniLM-L6-v2"), 2000),
        (("generate", "hf:HuggingFaceTB/SmolLM2-135M-Instruct", "--yes", "--max-tokens", "24"), 8),
    ],
    ids=["embed", "generate"],
)
def test_only_the_model_of_a_task_remains(tmp_path, task, rows):
    texts = tmp_path / "texts.txt"
    texts.write_text("".join(f"What does interview {n:04} say of wages?\n" for n in range(rows)))
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = project.owner(*task, texts, "--detach", timeout_s=1800)["job"]["id"]
        nodes = [host, on := project.volunteer("on"), off := project.volunteer("off")]

        def computed():
            view = host.client.call("job", job=job)
            return view["certified"] == view["units"]

        wait_until("all is certified", computed, 1800)
        assert min(executed(on), executed(off)) > 0
        off.kill()
        before = {blob: pieces(blob) for node in nodes for blob in blobs_of(node)}
        project.owner("job", "watch", job, "--wait-for-peers", timeout_s=1800)
        project.owner("job", "results", job, "--output", tmp_path / "out.jsonl", timeout_s=1800)
        assert len((tmp_path / "out.jsonl").read_text().splitlines()) == rows
        off.start()
        for node in nodes:
            finished(node.client, job)
        for node in nodes:
            node.stop()
        with FolderReader(project.laptop) as own:
            manifest = stored_manifest(own.store.job(bytes.fromhex(job)).manifest)
            weights = options_of(decode_table(own.read(manifest.table)[0])).weights
        models = {cid_text(manifest.model), *(cid_text(one.cid) for one in weights)}
        assert all({blob.name for blob in blobs_of(node)} == models for node in nodes)
        gone = set().union(*(runs for blob, runs in before.items() if blob.name not in models))
        # The unit table also has the hashes of the weights, which stay.
        gone = {run for run in gone if not any(run[6:18] in one.cid for one in weights)}
        assert len(gone) >= 20
        for node in nodes:
            shutil.rmtree(node.data_dir / "packs" / "blobs")
        assert found(b"|".join([INPUT, *map(re.escape, sorted(gone))]), *nodes) == {}
