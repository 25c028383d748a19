"""A Windows node volunteers for a Linux publisher, through tabs of a Linux Chromium."""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pfleet.adapters.browser import engine
from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.adapters.browser.real_tab import ENGINE, open_tab, start_tab, tab_browser
from tests.e2e.local import NodeProcess, document, finished, publisher, runs
from tests.support.waiting import wait_until
from tests.windows import wine

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.usefixtures("windows")]

DIGITS = wine.CHECKOUT / "testnet" / "jobs" / "digits"
MAIN = ("-m", "p2pfleet.cli.main")
PATIENCE_S = 400


@pytest.fixture
def linux(tmp_path: Path) -> Iterator[NodeProcess]:
    parameters = NetworkParameters("testnet-windows", testnet=True)
    save_network(tmp_path / "network.toml", NetworkFile(parameters))
    with publisher(tmp_path / "publisher", tmp_path / "network.toml") as node:
        yield node


@contextmanager
def volunteer(
    folder: Path, linux: NodeProcess, **env: str
) -> Iterator[tuple[subprocess.Popen[str], list[str]]]:
    """Run a Windows node with two slots; yield it and the lines of its log so far."""
    (folder / "local" / "p2pfleet-cache").mkdir(parents=True)
    (folder / "local" / "p2pfleet-cache" / "browser").symlink_to(ENGINE)
    (folder / "volunteer.toml").write_text(
        'roles = ["volunteer"]\nslots = 2\nmdns = false\nupnp = false\n'
    )
    arguments = (
        "--data-dir", wine.path(folder / "volunteer"), "--listen", "/ip4/127.0.0.1/tcp/0",
        "--profile", wine.path(folder / "volunteer.toml"),
        "--network", wine.path(folder / "network.toml"),
        "--bootstrap", linux.client.call("status")["addresses"][0],
    )  # fmt: skip
    env["WIN_PD_OVERRIDE_LOCAL_APPDATA"] = wine.path(folder / "local")
    log: list[str] = []
    with wine.start(*MAIN, "run", *arguments, env=env, text=True, errors="replace") as node:
        threading.Thread(target=log.extend, args=(node.stderr,), daemon=True).start()
        try:
            wait_until(
                "it runs", lambda: "status:" in "".join(log) or node.poll() is not None, PATIENCE_S
            )
            assert node.poll() is None
            yield node, log
        finally:
            node.kill()
            print("".join(log))


def ask(folder: Path, *command: str) -> Any:
    done = wine.run(*MAIN, *command, "--json", "--data-dir", wine.path(folder / "volunteer"))
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def submit(linux: NodeProcess) -> str:
    files = {"model": str(DIGITS / "digits.onnx"), "inputs": [str(DIGITS / "digits.npz")]}
    return linux.client.call("submit", **files, name="digits", split="0:50", quorum=1)["job"]


def settles(folder: Path, linux: NodeProcess, job: str) -> None:
    view = finished(linux.client, job, PATIENCE_S)
    assert (view["state"], view["settled"], view["failed"]) == ("completed", 36, 0)
    (record,) = linux.client.call("reputation")
    assert (record["agreed"] > 0, record["contradicted"]) == (True, 0)
    document("job", "results", job, "--output", folder / "results", "--data-dir", linux.data_dir)
    document("verify", folder / "results", "--data-dir", linux.data_dir)


def test_without_a_browser_it_says_so_and_computes_in_a_paired_tab(tmp_path, linux) -> None:
    with tab_browser() as browser, volunteer(tmp_path, linux) as (_, log):
        wait_until("it says so", lambda: "no Edge or Chrome was found" in "".join(log))
        start_tab(browser, ask(tmp_path, "devices", "pair")["url"])
        settles(tmp_path, linux, submit(linux))
        status = ask(tmp_path, "status")
    stated = status["sandbox"]
    assert (stated["grade"], stated["backend"]["name"]) == ("B", "browser")
    assert stated["onnxruntime"] == engine.VERSION
    assert status["devices"]["paired"][0]["units"] >= 36


def test_it_starts_its_browser_which_ends_when_the_node_is_killed(tmp_path, linux) -> None:
    """No Windows browser runs under Wine, so a stand-in passes its tabs on to Chromium."""
    home = tmp_path / "Program Files"
    home.mkdir()
    script = wine.path(Path(__file__).with_name("stand_in_browser.py"))
    (home / "browser.cmd").write_text(f'@"{wine.path(wine.python())}" "{script}" %*\r\n')

    def told() -> Any:
        found = (home / "told.json").exists() and json.loads((home / "told.json").read_text())
        return found and len(found["urls"]) == 2 and found

    def helpers() -> list[psutil.Process]:
        every = psutil.process_iter(["cmdline"])
        return [one for one in every if wine.path(home) in (one.info["cmdline"] or ())]

    named = wine.path(home / "browser.cmd")
    with tab_browser() as browser, volunteer(tmp_path, linux, CHROMIUM=named) as (node, _):
        assert not told()
        job = submit(linux)
        started = wait_until("it opens two tabs", told, PATIENCE_S)
        assert {"--headless", "--disable-gpu"} <= started["flags"].keys()
        assert "--disable-renderer-backgrounding" in started["flags"]
        assert "--no-sandbox" not in started["flags"]
        assert "code=" not in json.dumps(started["flags"])
        for url in started["urls"]:
            open_tab(browser, url)
        settles(tmp_path, linux, job)
        assert ask(tmp_path, "status")["devices"]["browser"]["units"] >= 36
        (helper,) = helpers()
        node.kill()
        wait_until("the browser's helper has ended", lambda: not runs(helper))
