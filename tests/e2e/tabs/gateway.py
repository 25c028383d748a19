"""A project whose owner serves visitors, with real nodes on loopback."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import onnxruntime
import trio

from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.project import make_project
from tests.adapters.browser.real_tab import CACHE
from tests.adapters.browser.scripted_tab import ScriptedTab
from tests.e2e import local
from tests.e2e.local import local_network
from tests.ports import free_port
from tests.support.waiting import wait_until

DIGITS = Path(__file__).parents[3] / "testnet" / "jobs" / "digits"
GATEWAY = """\
roles = ["publisher"]
listen = ["/ip4/127.0.0.1/tcp/0"]
page_listen = "127.0.0.1"
page_port = {port}
visitors = true
"""


@contextmanager
def project(folder: Path, volunteers: int = 1):
    """The ``gateway``, a ``colleague`` who publishes too, and native volunteers that are paused."""
    port = free_port()
    network, interruptions = local_network(folder / "net"), Interruptions()
    homes = folder / "colleague", network.folder(volunteers)
    for home in homes:
        home.mkdir(mode=0o700, parents=True)
    url, listed = f"http://127.0.0.1:{port}", [folder_key(home).peer for home in homes]
    owner = make_project(network, volunteers, name="Birds", page=url, publishers=listed)
    (owner / "node.toml").write_text(GATEWAY.format(port=port))
    with ExitStack() as stack:
        stack.callback(network.down, interruptions)
        network.up(volunteers, 0, interruptions, while_we_live=True)
        for number in range(volunteers):
            network.ask(number, "pause")
        file = network.network_file
        with patch.dict(os.environ, XDG_CACHE_HOME=str(CACHE)):  # it has the engine
            gateway = stack.enter_context(
                local.node(owner, "run", "--data-dir", owner, "--network", file)
            )
        colleague = stack.enter_context(local.publisher(homes[0], file))
        wait_until("the page", lambda: "project page: listening" in gateway.log())
        wait_until("all meet", lambda: colleague.client.call("status")["peers"] > volunteers)
        yield SimpleNamespace(
            folder=folder, network=network, gateway=gateway, colleague=colleague, url=url
        )


def online(project) -> int:
    visitors = project.gateway.client.call("public", publishers=[])["visitors"]
    return 0 if visitors is None else visitors["online"]


@contextmanager
def scripted_tabs(project, computes, addresses=None):
    """One tab for each function, each from its own network, in a thread."""
    place = project.gateway.data_dir / "visitors.sock"
    addresses = addresses or [f"11.{n // 250}.{n % 250}.1" for n in range(len(computes))]
    tabs = [ScriptedTab(place, f, address=at) for f, at in zip(computes, addresses, strict=True)]
    stop = threading.Event()

    async def run():
        async with trio.open_nursery() as nursery:
            for tab in tabs:
                nursery.start_soon(tab.run)
                await trio.sleep(0.002)
            await trio.to_thread.run_sync(stop.wait)
            nursery.cancel_scope.cancel()

    wait_until("the gateway", place.exists)
    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    try:
        wait_until("the tabs", lambda: online(project) >= sum(not t.refused for t in tabs))
        yield tabs
    finally:
        stop.set()
        thread.join()
        wait_until("they have gone", lambda: not online(project))


def submit_digits(node, images: int = 50, **options) -> str:
    """Audit only a sample, so that the publisher's executions show what it had to take over."""
    job = {"model": str(DIGITS / "digits.onnx"), "inputs": [str(DIGITS / "digits.npz")]}
    job |= {"name": "digits", "split": f"0:{images}", "audit": 0.1}
    return node.client.call("submit", **job | options)["job"]


def wrong_digits(node, job: str, folder: Path) -> tuple[int, dict]:
    """Verify the results; return how many units differ from onnxruntime, and the basis."""
    assert local.finished(node.client, job, 300)["state"] == "completed"
    local.document("job", "results", job, "--output", folder, "--data-dir", node.data_dir)
    verified = local.document("verify", folder, "--publisher", node.client.call("ping")["peer"])
    units = [np.load(file)["label"] for file in sorted((folder / "outputs").glob("*.npz"))]
    session = onnxruntime.InferenceSession(DIGITS / "digits.onnx")
    (labels,) = session.run(["label"], dict(np.load(DIGITS / "digits.npz")))
    right = np.split(labels, np.cumsum(list(map(len, units)))[:-1])
    wrong = sum(not np.array_equal(*pair) for pair in zip(units, right, strict=True))
    return wrong, verified["basis"]
