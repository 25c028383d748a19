"""The dashboard with a job of 100,000 units: its load time, and what an open page costs the node.

    python -m tests.ui.benchmark [--units N] [--seconds S]

Two volunteers work at full speed for S seconds. They are then slowed down, so that the job's views
keep changing. Once the publisher's own load is small, its processor time is measured for S seconds
without and with the job's page open, in turns. Exits with 1 if a target is missed, or if the load
without the page varies too much for a comparison.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e.local import affine_model
from tests.e2e.small_network import cpu_s
from tests.ui.browser import chromium

LOAD_TARGET_S, COST_TARGET = 1.0, 0.02
ROUNDS = 2
QUIET_SHARE, QUIET_TIMEOUT_S = 0.1, 600
DRAWN_MS = "() => document.querySelector('.cell') && performance.now()"


def core_share(process: psutil.Process, seconds: float) -> float:
    before = cpu_s(process)
    time.sleep(seconds)
    return (cpu_s(process) - before) / seconds


def wait_until_quiet(node: psutil.Process) -> float:
    """Wait until the node uses little processor time, and return the seconds that this took."""
    began = time.monotonic()
    while core_share(node, 10) > QUIET_SHARE:
        if time.monotonic() > began + QUIET_TIMEOUT_S:
            raise SystemExit(f"The publisher is still busy after {QUIET_TIMEOUT_S} s.")
    return time.monotonic() - began


def measure(url: str, node: psutil.Process, seconds: float, picture: Path | None) -> dict:
    loads, first, closed, opened = [], [], [], []
    with chromium() as browser:
        for _ in range(ROUNDS):
            closed.append(core_share(node, seconds))
            page = browser.new_page(bypass_csp=True)  # for wait_for_function
            page.set_content("<p>The browser has started, with an empty cache.</p>")
            page.wait_for_timeout(2000)
            before = cpu_s(node)
            page.goto(url)
            drawn = page.wait_for_function(DRAWN_MS)
            loads.append(drawn.json_value() / 1000)
            page.get_by_text("Loading…").first.wait_for(state="detached", timeout=600_000)
            first.append(cpu_s(node) - before)
            opened.append(core_share(node, seconds))
            if picture is not None:
                page.screenshot(path=picture, full_page=True)
            page.close()
    return {
        "load_s": loads,
        "node_cpu_s_for_opening": max(first),
        "core_share_closed": closed,
        "core_share_open": opened,
        "core_share_of_page": statistics.mean(opened) - statistics.mean(closed),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--units", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--picture", type=Path, help="write a screenshot to this file")
    options = parser.parse_args()
    interruptions = Interruptions()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        np.save(folder / "x.npy", np.random.default_rng(0).random((options.units, 16), np.float32))
        network = LocalNetwork(folder / "network", lambda _: None)
        try:
            network.up(2, 0, interruptions, while_we_live=True)
            publisher = ControlClient(network.folder(network.add_publisher(interruptions)))
            job = publisher.call(
                "submit", model=str(affine_model(folder / "model.onnx")), name="many",
                inputs=[str(folder / "x.npy")], split="0", batch=1,
            )["job"]  # fmt: skip
            time.sleep(options.seconds)
            for number in (0, 1):
                network._commands[number] += ["--slow", "0.5"]
                network.restart(number, interruptions)
            node = psutil.Process(publisher.call("ping")["pid"])
            time.sleep(options.seconds)
            waited_s = options.seconds + wait_until_quiet(node)
            before = publisher.call("job", job=job)["done"]
            with serving(Fleet(None, network)) as served:
                url = f"{served.url}#page=job&job={job}"
                found = measure(url, node, options.seconds, options.picture)
            found["units_done"] = [before, publisher.call("job", job=job)["done"]]
        finally:
            network.down(interruptions)
    print(json.dumps(found | {"waited_s": waited_s}, indent=1))
    if np.ptp(found["core_share_closed"]) > COST_TARGET:
        raise SystemExit("The publisher's own load varied too much. Run the benchmark again.")
    return int(max(found["load_s"]) > LOAD_TARGET_S or found["core_share_of_page"] > COST_TARGET)


if __name__ == "__main__":
    raise SystemExit(main())
