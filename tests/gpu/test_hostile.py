"""Hostile models at a browser node with a GPU. P2PFLEET_HOSTILE_MODELS names others to try."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

from tests.e2e.local import affine_model, finished
from tests.e2e.small_network import small_network
from tests.gpu.support import browser_of, volunteer
from tests.hostile import HARMLESS_SAMPLES, HOSTILE, from_folder
from tests.support.e2e.jobs import FOLDER, TERMS, bundle_of
from tests.support.generation.gpu import within_its_memory
from tests.support.waiting import wait_until


@pytest.mark.long
def test_each_is_refused_or_stopped_and_the_node_serves_on(tmp_path):
    entries = {one.family: one for one in HOSTILE}.values()
    if FOLDER in os.environ:
        entries = from_folder(Path(os.environ[FOLDER]), HARMLESS_SAMPLES)
    with small_network(tmp_path / "net", checked=False) as net:
        node = volunteer(net, gpu=True)

        def submit(name, model, feeds, **terms):
            (tmp_path / "model.onnx").write_bytes(model)
            (tmp_path / "feeds").write_bytes(bundle_of(feeds))
            # The claim must outlast a tab's time for loading, or the publisher ends the job first.
            terms = TERMS | {"name": name[:60], "tolerance": True, "lease_s": 300} | terms
            return net.submit(tmp_path / "model.onnx", [tmp_path / "feeds"], **terms)

        def outcome():
            skipped = [one for one in node.client.call("work")["skipped"] if one["id"] == job]
            log = node.node.log().splitlines()
            told = [line.partition(f"job {job[:8]}: ")[2] for line in log]
            voted = net.owner.client.call("job", job=job)["votes"] and "it runs"
            return skipped[0]["reason"] if skipped else max(told) or voted

        with within_its_memory(node):
            for entry in entries:
                job = submit(entry.name, entry.model(), entry.feeds)
                print(f"{entry.name}: {wait_until(entry.name, outcome, 900)[-110:]}", flush=True)
                if net.owner.client.call("job", job=job)["state"] == "active":
                    net.owner.client.call("cancel", job=job)
            before, honest = browser_of(node)["units"], affine_model(tmp_path / "honest.onnx")
            job = submit("honest", honest.read_bytes(), {"x": np.ones((2, 16), "f4")}, cpu_s=10)
            assert finished(net.owner.client, job, 900)["settled"] == 1
            assert browser_of(node)["units"] == before + 1
        assert "Traceback" not in node.node.log()
