"""A project's requirement reaches real volunteers through a host, while its owner's node is off."""

import os

import pytest

from tests.e2e.hosted_locally import LocalProject, assert_right, executed
from tests.e2e.local import affine_model, finished, inputs, p2pfleet, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

REQUIRE = ("project", "require", "--release", "99", "--reason", "A hole & a <b>fix</b>")


def stopped(node) -> bool:
    return "requires p2pfleet 99.0.0" in node.client.call("status")["state"]["sentence"]


def test_volunteers_stop_hear_of_it_once_and_go_on_when_it_is_lifted(tmp_path, monkeypatch):
    (desktop := tmp_path / "notify-send").write_text('#!/bin/sh\necho "$@" >> "$0.log"\n')
    desktop.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    with LocalProject(tmp_path) as project:
        owner = project.owner("project", "show")["owner"]
        ann = project.volunteer("ann")
        trusting = project.volunteer("bob", trusted_publishers=f'["{owner}"]')
        absent = project.join("cat", slots=1)

        found = project.owner(*REQUIRE)
        assert found["impact"]["machines"]["stop"] == 2
        assert ["host" in one for one in found["warnings"]] == [False, True]
        nodes = [ann, trusting, project.run(absent)]
        wait_until("all have stopped", lambda: all(map(stopped, nodes)))
        wait_until("all have said so", lambda: len([*tmp_path.glob("*/notified.json")]) == 3)
        shown = p2pfleet("status", "--data-dir", ann.data_dir).stdout
        assert f"says: \"{REQUIRE[-1]}\" Run 'p2pfleet upgrade'" in shown
        ann.stop()
        ann.start()
        assert stopped(ann)

        laptop = project.run(project.laptop).client
        model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 4)
        terms = {"name": "late", "quorum": 3, "audit": 0, "own_cores": 0}
        job = laptop.call("submit", model=str(model), inputs=[*map(str, files)], **terms)["job"]
        wait_until("it says why", lambda: "99.0.0" in str(laptop.call("job", job=job)["waiting"]))
        assert [*map(executed, nodes)] == [0, 0, 0]

        project.owner("project", "require", "--lift")
        assert finished(laptop, job)["settled"] == 4
        assert all(map(executed, nodes))
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        told = desktop.with_suffix(".log").read_text().splitlines()
        assert ["A hole &amp; a &lt;b&gt;fix" in one for one in told] == [True] * 3
