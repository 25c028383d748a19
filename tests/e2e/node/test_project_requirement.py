"""A project's requirement reaches real volunteers through a host, while its owner's node is off."""

import os

import pytest
import trio

from tests.adapters.browser.scripted_tab import onnx_compute
from tests.e2e.hosted_locally import LocalProject, assert_right, executed
from tests.e2e.local import affine_model, document, finished, inputs, p2pfleet
from tests.e2e.tabs import gateway
from tests.support.waiting import wait_until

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


def test_another_project_on_the_same_machine_goes_on(tmp_path):
    (tmp_path / "other").mkdir()
    with LocalProject(tmp_path) as project, LocalProject(tmp_path / "other") as other:
        project.owner(*REQUIRE)
        folder = project.join("ann", slots=1)
        document("join", other.laptop / "project.json", "--agree", "--data-dir", folder)
        ann, laptop = project.run(folder), other.run(other.laptop)
        assert stopped(ann)
        job = gateway.submit_digits(laptop, 500, quorum=1, own_cores=0)
        assert gateway.wrong_digits(laptop, job, tmp_path / "out")[0] == 0
        uses = ann.client.call("status")["projects"]
        assert [one["executed"] > 0 for one in uses] == [False, True]


def test_a_visitors_running_unit_ends_and_the_tab_computes_when_it_is_lifted(tmp_path):
    honest, steps = onnx_compute(), []

    async def compute(model, inputs):
        if not steps:
            steps.append("began")
            try:
                await trio.sleep_forever()
            finally:
                steps.append("ended")
        return honest(model, inputs)

    with gateway.project(tmp_path) as project, gateway.scripted_tabs(project, [compute]) as (tab,):
        require = ("project", "require", "--data-dir", project.gateway.data_dir)
        job = gateway.submit_digits(project.gateway, 500, quorum=1, cpu_s=3000)
        wait_until("the tab computes", lambda: steps)
        found = document(*require, "--onnxruntime", "1.32", "--reason", "a hole")["impact"]
        assert (found["tabs"]["stop"], found["machines"]["go_on"]) == (1, 1)
        wait_until("its unit has ended", lambda: "ended" in steps)
        wait_until("it is told why", lambda: "requires onnxruntime 1.32" in tab.shown)
        assert tab.items == 0
        document(*require, "--lift")
        wait_until("it computes again", lambda: tab.items)
        project.network.ask(0, "resume")
        assert gateway.wrong_digits(project.gateway, job, tmp_path / "out")[0] == 0
