"""``project volunteers`` lists those who computed and left, with or without a running node."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import affine_model, inputs, p2pfleet

pytestmark = pytest.mark.e2e


@pytest.mark.long
def test_volunteers_without_a_name_are_listed_after_they_have_left(tmp_path: Path) -> None:
    job = affine_model(tmp_path / "model.onnx"), *inputs(tmp_path / "in", 6)
    with LocalProject(tmp_path) as project:
        nodes = [project.volunteer(name) for name in ("ann", "bob")]
        peers = sorted(one.client.call("status")["peer"] for one in nodes)
        began_ms = time.time_ns() // 10**6
        project.owner("submit", *job, "--batch", "1", "--own-cores", "0", "--wait")
        for one in nodes:
            one.stop()

        stored = project.owner("project", "volunteers")["volunteers"]
        assert [(one["peer"], one["agreed"]) for one in stored] == [(peer, 6) for peer in peers]
        assert all(began_ms < one["last_result_ms"] < time.time_ns() // 10**6 for one in stored)
        said = p2pfleet("project", "volunteers", "--data-dir", project.laptop).stdout
        last = time.localtime(stored[0]["last_result_ms"] // 1000)
        assert said.splitlines()[1].endswith(time.strftime("%Y-%m-%d %H:%M", last))

        project.run(project.laptop)
        listed = project.owner("project", "volunteers")["volunteers"]
        assert [one for one in listed if one["peer"] in peers] == stored
