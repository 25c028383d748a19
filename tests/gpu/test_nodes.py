"""Real nodes, of which one generates on Chromium's software adapter."""

from __future__ import annotations

import json
import uuid

import pytest

from tests.e2e.local import document, finished, p2pfleet, wait_until
from tests.e2e.small_network import small_network
from tests.generation import tiny_model
from tests.generation.test_jobs import paused
from tests.gpu.support import (
    FAULTY_ATTENTION,
    browser_of,
    changed_script,
    gpu_processes,
    in_background,
    int4,
    rows_of,
    volunteer,
)

pytestmark = pytest.mark.e2e

TEXTS = [
    "A kettle that leaks from the very first day on.",
    "Fine tea, and it came two days earlier than the shop had promised.",
    "Nobody here can say what this thing is good for at all.",
]
"""Each byte is a token, so each has over 32 after the common beginning."""
PATIENT = "--cpu-s", 100, "--lease-s", 600
FIELDS = {"stars": {"enum": [1, 2, 3]}, "again": {"type": "boolean"}}
SCHEMA = {"type": "object", "properties": FIELDS, "required": [*FIELDS]}


class Labelling:
    """One ``generate`` command, which only volunteers compute."""

    def __init__(self, net, kind, model=None, texts=TEXTS, quorum=2, terms=PATIENT):
        self.net, self.folder = net, net.folder / uuid.uuid4().hex
        self.folder.mkdir()
        if model is None:
            model = int4(tiny_model.write_model(self.folder / "tiny"), vocabulary=258).parent
        (self.folder / "in.txt").write_text("\n".join(texts))
        (self.folder / "schema.json").write_text(json.dumps(SCHEMA))
        self.command = "generate", model, "in.txt", "--anew", "--no-hint", *{
            "schema": ("--schema", "schema.json"), "choices": ("--choices", "good,bad,so so"),
        }[kind]  # fmt: skip
        terms += "--quorum", quorum, "--own-cores", 0, "--window", 0.2, "--batch", 1
        self.job, self.done = in_background(net, self.folder, *self.command, *terms)

    def votes(self):
        return self.net.owner.client.call("job", job=self.job)["votes"]

    def check(self, patience_s=400):
        """The publisher finds no fault, and the table equals that of a local run."""
        over = finished(self.net.owner.client, self.job, patience_s)
        assert (over["failed"], over["basis"]["wrong"], over["basis"]["near"]) == (0, 0, 0)
        assert not any(against for _, against in self.net.records().values())
        assert self.done.result().returncode == 0
        document(*self.command, "--local", "--output", "local.csv", cwd=self.folder)
        found, local = (rows_of(self.folder / name) for name in ("out.csv", "local.csv"))
        for row, expected in zip(found, local, strict=True):
            assert not row["error"]
            for name, value in expected.items():
                assert row[name] == value or abs(float(row[name]) - float(value)) < 1e-3
        return found


def confirmed(one):
    return one.node.log().count("a draft is confirmed")


def one_checks_the_other(net, kind, first, second, patience_s=400, **how):
    count, before = len(how.get("texts", TEXTS)), confirmed(second)
    with paused(second):
        task = Labelling(net, kind, **how)
        wait_until("the first has answered", lambda: task.votes() >= count, patience_s)
    rows = task.check(patience_s)
    assert confirmed(second) == before + count
    assert all(net.records()[one.peer][0] for one in (first, second))
    return rows


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small_network(tmp_path_factory.mktemp("gpu")) as network:
        network.browser, network.native = volunteer(network, gpu=True), volunteer(network, "linux")
        yield network


@pytest.mark.parametrize(
    ("kind", "drafter"),
    [
        ("schema", "browser"),
        ("choices", "native"),
        pytest.param("schema", "native", marks=pytest.mark.long),
        pytest.param("choices", "browser", marks=pytest.mark.long),
    ],
)
def test_a_browser_node_and_a_native_one_check_each_others_drafts(net, kind, drafter):
    order = (net.browser, net.native)[:: 1 if drafter == "browser" else -1]
    before = browser_of(net.browser)["units"]
    one_checks_the_other(net, kind, *order)
    assert browser_of(net.browser)["units"] == before + len(TEXTS)
    assert browser_of(net.browser)["probe"]["passed"]


@pytest.mark.long
def test_killing_the_gpu_process_during_a_unit_loses_nothing(net):
    log, units = net.browser.node.log, browser_of(net.browser)["units"]
    before = log().count("a group advances")
    with paused(net.native):
        task = Labelling(net, "schema", texts=[12 * one for one in TEXTS], quorum=1)
        wait_until("it computes", lambda: log().count("a group advances") > before, 400)
        (process,) = gpu_processes(net.browser.process)
        process.kill()
        task.check()
    assert "the GPU was lost" in log()
    assert browser_of(net.browser)["units"] == units + len(TEXTS)


def test_a_gpu_with_faulty_attention_is_refused_and_casts_no_vote(tmp_path):
    with small_network(tmp_path / "net") as net:
        faulty = volunteer(net, script=changed_script(tmp_path, FAULTY_ATTENTION), gpu=True)
        task = Labelling(net, "choices", quorum=1)
        probe = wait_until("the probe", lambda: browser_of(faulty)["probe"], 400)
        assert (probe["passed"], "computes wrongly" in probe["verdict"]) == (False, True)
        assert wait_until("it skips the job", lambda: faulty.client.call("work")["skipped"])
        native = volunteer(net, "linux")
        task.check()
        assert (list(net.records()), browser_of(faulty)["units"]) == ([native.peer], 0)


@pytest.mark.long
def test_a_linux_volunteer_generates_on_its_gpu_beside_its_native_slot(tmp_path):
    with small_network(tmp_path / "net") as net:
        both = volunteer(net, "linux-waiting", gpu=True)
        assert wait_until("the probe", lambda: browser_of(both)["probe"], 400)["passed"]
        texts = [f"{number} {TEXTS[number % 3]}" for number in range(12)]
        Labelling(net, "schema", texts=texts, quorum=1).check()
        assert 0 < browser_of(both)["units"] < len(texts)
        assert "skips job" not in both.node.log()


@pytest.mark.long
@pytest.mark.parametrize("terms", [("--private",), ("--memory-mb", 1024)])
def test_a_publisher_learns_that_its_only_volunteer_skips_the_job(tmp_path, terms):
    with small_network(tmp_path / "net") as net:
        small = volunteer(net, gpu=True, memory_mb=1152, total_memory_mb=1152)
        assert wait_until("the probe", lambda: browser_of(small)["probe"], 400)["passed"]
        (tmp_path / "in.txt").write_text(TEXTS[0])
        command = "generate", tiny_model.write_model(tmp_path / "tiny"), "in.txt", *terms
        done = p2pfleet(*command, "--own-cores", 0, "--data-dir", net.owner.data_dir, cwd=tmp_path)
        assert (done.returncode, "1 cannot compute this job" in done.stderr) == (5, True)
