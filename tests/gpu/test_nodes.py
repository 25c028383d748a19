"""Real nodes, of which one generates on Chromium's software adapter."""

from __future__ import annotations

import pytest

from tests.e2e.local import p2pfleet
from tests.e2e.small_network import small_network
from tests.generation import tiny_model
from tests.gpu.support import (
    FAULTY_ATTENTION,
    browser_of,
    changed_script,
    gpu_processes,
    volunteer,
)
from tests.support.generation.gpu import (
    TEXTS,
    Labelling,
    one_checks_the_other,
)
from tests.support.generation.jobs import paused
from tests.support.programs import copy_of_sleep, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small_network(tmp_path_factory.mktemp("gpu")) as network:
        network.browser, network.native = volunteer(network, gpu=True), volunteer(network, "linux")
        yield network


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "drafter"),
    [
        ("schema", "browser"),
        ("choices", "native"),
        ("schema", "native"),
        ("choices", "browser"),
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
    assert f"the GPU gives back units of job {task.job[:8]}: unsuited" in log()
    assert browser_of(net.browser)["units"] == units + len(TEXTS)


@pytest.mark.long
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


@pytest.mark.long
def test_a_listed_program_ends_the_gpus_process_until_it_is_over(tmp_path):
    game = copy_of_sleep(tmp_path, "game")
    with small_network(tmp_path / "net") as net:
        one = volunteer(net, gpu=True)
        one.client.call("configure", pause_for_programs=[game.name], dwell_s=0)
        task = Labelling(net, "schema", texts=[12 * text for text in TEXTS], quorum=1)
        wait_until("it computes", lambda: "a group advances" in one.node.log(), 400)
        (process,) = gpu_processes(one.process)
        with running(game, "600"):
            wait_until("the GPU's process ends", lambda: not process.is_running())
            assert gpu_processes(one.process) == []
            assert (one.status()["energy"]["code"], browser_of(one)["state"]) == (
                "program", "paused",
            )  # fmt: skip
        task.check()
        assert browser_of(one)["units"] == len(TEXTS)
