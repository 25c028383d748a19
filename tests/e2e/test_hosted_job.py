"""A laptop's job from the two commands to the page, with everybody but the host behind NAT."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from huggingface_hub import snapshot_download
from playwright.sync_api import expect

from tests.adapters.browser.real_tab import CACHE, needs_tabs
from tests.e2e.hosted import HostedInternet, hosted_internet, wants_pebble
from tests.e2e.local import document
from tests.support.browser.pages import browser_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long, wants_pebble]

ROWS = 3000
TOPICS = [
    "harvest",
    "flood",
    "school",
    "mill",
    "railway",
    "wedding",
    "strike",
    "chapel",
    "market",
    "war",
]


def minilm(folder: Path) -> Path:
    files = ["*.json", "vocab.txt", "onnx/model.onnx"]
    return Path(
        shutil.copytree(snapshot_download("Xenova/all-MiniLM-L6-v2", allow_patterns=files), folder)
    )


def volunteer(net: HostedInternet, name: str, link: str, *ports: int, program=("p2pfleet",)):
    machine = net.machine(name)
    if ports:
        machine.allow_only(*ports)
    machine.shell(shlex.join([*program, "join", link, "--agree", "--name", name]))
    config = machine.folder / "node.toml"
    config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
    machine.spawn(*program, "run")
    wait_until("a peer", lambda: machine.client.alive() and machine.client.call("status")["peers"])
    return machine


def test_two_nodes_and_a_tab_embed_a_laptops_table_and_the_page_counts_it(tmp_path, monkeypatch):
    needs_tabs()
    model = minilm(tmp_path / "minilm")
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))  # it has the tabs' engine
    texts = [f"In {1900 + n % 97} witness {n} spoke of the {TOPICS[n % 10]}." for n in range(ROWS)]
    (tmp_path / "texts.csv").write_text("\n".join(["text", *texts]))
    with hosted_internet(tmp_path / "net", lifetime_s=120) as net:
        laptop, server = net.machine("laptop"), net.server()
        laptop.allow_only(443)
        printed, link = net.new_project(laptop)
        net.host(server, printed)
        first = laptop.certificate()
        nodes = [volunteer(net, "ana", link, 443), volunteer(net, "ben", link)]
        tab = browser_of(net, net.machine("visitor"))
        tab.goto(link)
        tab.click("#start")
        expect(tab.locator("#state")).to_contain_text("Waiting", timeout=300_000)

        before = laptop.host.traffic().sent_bytes
        embed = ("embed", model, tmp_path / "texts.csv", "--pooling", "mean")
        shared = ("--name", "Interviews", "--own-cores", "0")
        job = laptop.spawn("p2pfleet", *embed, *shared, "--output", tmp_path / "fleet.parquet")

        def all_have_computed() -> bool:
            """Pause each node after its first unit, or it could finish the job alone."""
            assert job.poll() is None, laptop.log()
            done = [node for node in nodes if node.client.call("status")["executed"]]
            for node in done:
                node.client.call("pause")
            return done == nodes

        wait_until("both nodes have computed", all_have_computed, 600)
        expect(tab.locator("#totals")).to_contain_text(
            re.compile(r"[1-9][\d,]* texts"), timeout=600_000
        )
        tab.screenshot(path=tmp_path / "tab.png", full_page=True)
        for node in nodes:
            node.client.call("resume")
        assert job.wait(1800) == 0, laptop.log()
        copies = (laptop.host.traffic().sent_bytes - before) / (
            model / "onnx/model.onnx"
        ).stat().st_size
        print(f"{laptop.log()}\nthe laptop sent {copies:.3f} times the model, headers included")
        assert copies <= 1.1

        page = tab.context.new_page()
        page.goto(link)
        expect(page.locator("#totals")).to_contain_text(f"{ROWS:,} texts", timeout=30_000)
        page.screenshot(path=tmp_path / "page.png", full_page=True)
        assert re.search(r"Machines that helped\s+3\b", page.inner_text("#totals"))
        assert re.search(rf"Interviews\s+✓ Finished\s+.*{ROWS:,} texts", page.inner_text("#work"))
        for node in nodes:
            (earned,) = json.loads(node.fleet("credit", "--json").stdout)["publishers"]
            row = rf"{node.host.name}\s+{earned['jobs'][0]['did']['amount']:,} texts"
            assert re.search(row, page.inner_text("#work"))
        wait_until("a new certificate", lambda: laptop.certificate() not in (None, first))
        assert server.log().count("project page: listening") == 1
        assert not any("Traceback" in one.log() for one in (laptop, server, *nodes))

    alone = ("--local", "--anew", "--output", tmp_path / "alone.parquet")
    document(*embed, *alone)
    fleet, local = (pd.read_parquet(tmp_path / f"{name}.parquet") for name in ("fleet", "alone"))
    assert list(fleet["text"]) == texts
    np.testing.assert_allclose(
        np.stack(fleet["embedding"]), np.stack(local["embedding"]), atol=1e-4
    )
