"""Real browsers that press Start on a project's page."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
from contextlib import contextmanager

import numpy as np
import onnxruntime
import psutil
import pyarrow.parquet as pq
import pytest
from tokenizers import Tokenizer

from tests.adapters.browser.real_tab import CACHE, start_tab, tab_browser
from tests.bench.resnet import fetch_from_hub
from tests.e2e import local
from tests.e2e.small_network import cpu_s
from tests.e2e.tabs import gateway
from tests.e2e.tabs.gateway import online, submit_digits, wrong_digits
from tests.support.browser.dashboard import started
from tests.support.browser.visitors import LOOP, items, meanwhile, tabs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e
long = pytest.mark.long

MINILM = "Xenova/all-MiniLM-L6-v2"
SENTENCE = "the quick brown fox jumps over a lazy dog near every old river bank"
LIE = {"bundle.js": (LOOP, f"{LOOP} data[0] ^= 1;")}


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with gateway.project(tmp_path_factory.mktemp("browsers")) as found:
        yield found


@contextmanager
def volunteer(project, works):
    project.network.ask(0, "resume" if works else "pause")
    before = project.network.ask(0, "status")["executed"]
    try:
        yield
    finally:
        project.network.ask(0, "pause")
    assert (project.network.ask(0, "status")["executed"] > before) == works


def embed(project, folder, count, *options) -> float:
    """Embed texts and verify the results; return the share of the tolerance that they use."""
    words = SENTENCE.split()
    rng, node = np.random.default_rng(count), project.colleague
    texts = [" ".join(rng.choice(words, rng.integers(8, 40))) for _ in range(count)]
    (folder / "texts.csv").write_text("\n".join(["text", *texts]))
    where, file = ("--data-dir", node.data_dir), folder / "vectors.parquet"
    source = (f"hf:{MINILM}", folder / "texts.csv", "--column", "text", "--anew")
    earlier = {one["id"] for one in local.own_jobs(node.client)}
    done = subprocess.run(
        [*local.COMMAND, "embed", *source, "--output", file, *where, *options],
        capture_output=True, text=True, timeout=900, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    (job,) = {one["id"] for one in local.own_jobs(node.client)} - earlier
    local.document("job", "results", job, "--output", folder / "results", *where)
    local.document("verify", folder / "results", "--publisher", node.client.call("ping")["peer"])

    tokenizer = Tokenizer.from_file(str(fetch_from_hub(MINILM, "tokenizer.json")))
    tokenizer.no_padding()
    session = onnxruntime.InferenceSession(fetch_from_hub(MINILM, "onnx/model.onnx"))
    used = 0.0
    for text, found in zip(texts, pq.read_table(file)["embedding"].to_pylist(), strict=True):
        ids = np.array([tokenizer.encode(text).ids])
        feed = {"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0}
        right = session.run(None, feed)[0][0].mean(0)
        right *= np.linalg.norm(found) / np.linalg.norm(right) if _is_unit(found) else 1
        used = max(used, np.abs(right - found).max() / (1e-5 + 1e-4 * np.abs(right).max()))
    return float(used)


def _is_unit(vector) -> bool:
    return abs(np.linalg.norm(vector) - 1) < 1e-4


@pytest.mark.parametrize("mixed", [False, pytest.param(True, marks=long)])
def test_tabs_read_the_digits(project, tmp_path, mixed):
    node = project.gateway
    with tabs(project, [None, None]) as pages, volunteer(project, mixed):
        wrong, basis = wrong_digits(node, submit_digits(node, 10 if mixed else 50), tmp_path / "r")
        assert all(map(items, pages))
        for page in pages:
            page.get_by_text("is finished, with results for").wait_for()
            assert re.fullmatch(r"(about )?[1-9][0-9]* items?", page.inner_text("#did"))
            assert page.locator("#back").evaluate("one => one.href") == f"{project.url}/"
    assert (wrong, basis["one_gateway"] > 0 or mixed) == (0, True)


@long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mixed", [False, True])
def test_tabs_embed_with_minilm(project, tmp_path, mixed, capsys):
    process = psutil.Process(project.gateway.process.pid)
    page = next(one for one in process.children() if "--beside-node" in one.cmdline())
    with tabs(project, [None] * (2 - mixed)) as pages, volunteer(project, mixed):
        for count in (60, 600):  # the first job brings the model to the gateway and the tabs
            before, folder = cpu_s(process) + cpu_s(page), tmp_path / str(count)
            folder.mkdir()
            used = embed(project, folder, count)
            spent, counts = cpu_s(process) + cpu_s(page) - before, list(map(items, pages))
            times = [one.inner_text("#time") for one in pages]
            with capsys.disabled():
                print(f"\n{used:.3f} of the tolerance; gateway: {spent:.2f} s;", counts, times)
            assert used <= 1
    assert all(counts)


@long
@pytest.mark.timeout(900)
def test_a_tab_embeds_on_webgpu(project, tmp_path, capsys):
    with tabs(project, [None], "/tab/#gpu=force", webgpu=True) as (page,):
        # The software adapter takes seconds of processor time for each text.
        used = embed(project, tmp_path, 4, "--quorum", "1")
        device = page.inner_text("#device")
    with capsys.disabled():
        print(f"\n{used:.3f} of the tolerance on {device}")
    assert (used <= 1, device) == (True, "GPU")


@long
def test_three_of_four_tabs_run_a_script_that_lies(project, tmp_path, capsys):
    node = project.colleague
    with tabs(project, [LIE, LIE, LIE, None]) as pages:
        job = submit_digits(node, 8)
        wrong, basis = meanwhile(pages[0], wrong_digits, node, job, tmp_path / "r")
    records = {row["peer"]: row["contradicted"] for row in node.client.call("reputation")}
    with capsys.disabled():
        print(f"\n{wrong} wrong; {basis['sentence']}")
    assert wrong <= basis["wrong_share_max"] * basis["settled"]
    assert sum(map(bool, records.values())) == 3
    assert project.gateway.client.call("ping")["peer"] not in records


@long
def test_closing_freezing_and_reloading_lose_nothing(project, tmp_path):
    node = project.gateway
    with tabs(project, [None] * 4) as (closed, frozen, reloaded, _):
        job = submit_digits(node, 1, batch=1)
        wait_until("all work", lambda: all(map(items, (closed, frozen, reloaded))))
        closed.close()
        debugger = frozen.context.new_cdp_session(frozen)
        debugger.send("Debugger.enable")
        debugger.send("Debugger.pause")
        reloaded.reload()
        reloaded.click("#start")
        assert node.client.call("job", job=job)["state"] == "active"
        wrong, basis = wrong_digits(node, job, tmp_path / "r")
        assert items(reloaded)
    assert (wrong, basis["settled"], basis["wrong"]) == (0, 1797, 0)
    assert node.client.call("job", job=job)["volunteers"] <= 5, "the reloaded tab kept its key"
    assert not any(row["contradicted"] for row in node.client.call("reputation"))


@long
@pytest.mark.skipif(shutil.which("firefox-esr") is None, reason="Firefox is not installed")
@pytest.mark.skipif(
    len(socket.if_nameindex()) > 1, reason="Firefox calls home: run this inside `unshare -n`"
)
def test_firefox_reads_the_digits(project, tmp_path):
    address = f"{project.url}/tab/#start"
    command = ["firefox-esr", "--headless", "--no-remote", "--profile", tmp_path, address]
    with subprocess.Popen(command, env={"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}) as firefox:
        try:
            wait_until("its tab", lambda: online(project))
            job = submit_digits(project.gateway, quorum=1)
            wrong, basis = wrong_digits(project.gateway, job, tmp_path / "r")
        finally:
            firefox.terminate()
    assert (wrong, basis["settled"], basis["executed"] <= 4) == (0, 36, True)


@long
def test_a_tab_joins_the_demo(monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))  # it has the engine
    with started("demo", "--ui", "--no-open", "--nodes", "3", "--json") as demo:
        lines = []
        while lines[-1:] not in (["}\n"], [""]):
            lines.append(demo.stdout.readline())
        with tab_browser() as browser:
            page = start_tab(browser, json.loads("".join(lines))["page"])
            wait_until("it computes", lambda: page.is_visible("#totals") and items(page))
            wait_until("it names its job", lambda: "digits, round" in page.inner_text("body"))
