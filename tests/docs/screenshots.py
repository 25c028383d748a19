"""Take the screenshots of the dashboard, the project page and a tab from real testnets.

    python -m tests.docs.screenshots [--only dashboard|network|project|tab] [FOLDER]

Writes dashboard.png, network-page.png, project-page.png and tab.png into docs/. With FOLDER, it
also writes the pages of the dashboard and the project there, at desktop and phone width, light and
dark. The dashboard's node is a car that replays testnet/days/commuter.jsonl.
"""

from __future__ import annotations

import argparse
import io
import itertools
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from PIL import Image

from p2pfleet.config.page import PageConfig
from p2pfleet.local.cluster import ENTRY_POINTS, LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.resources import resource_path
from p2pfleet.testnet.project import make_project, start_owner
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.public import server as public
from p2pfleet.ui.server import serving
from tests.adapters.browser.real_tab import start_tab, tab_browser
from tests.e2e.local import COMMAND, STARTER, document
from tests.e2e.tabs import gateway
from tests.sound.tiny import bursts, wav, whisper
from tests.support.browser.visitors import items
from tests.support.e2e.cars import MINUTE, T0, part
from tests.support.waiting import wait_until
from tests.tasks.tiny import WORDS, text_model
from tests.ui.browser import chromium

PICTURE = Path(__file__).parents[2] / "docs" / "dashboard.png"
DIGITS = resource_path("testnet", "jobs", "digits")
SIZES = {"desktop": (1152, 720), "phone": (390, 844)}
VOLUNTEERS = ("Ada's laptop", "Town library", "Grace's car", "")
MACHINES = (
    "Office laptop", "Kitchen laptop", "Car in the garage", "Commuter car", "Car at a charger",
    "Basement laptop",
)  # fmt: skip
MID_JOB = """() => {
    const bar = document.querySelector("[role=progressbar]");
    const computing = document.querySelectorAll(".vertex.busy:not(.caught)").length;
    return bar.ariaValueNow > bar.ariaValueMax / 2 && computing === 4;
}"""
PROJECT = {
    "name": "Weather logbooks", "contact": "logbooks@example.org", "download_mb": 40,
    "memory_mb": 512, "page": "https://logbooks.example.org",
    "purpose": "## Two centuries of weather, in handwriting\n\n"
    "Ships' officers wrote down wind, pressure and temperature every few hours. Most of those "
    "pages have been scanned, but **no computer can search them**.\n\n"
    "Your machine reads the digits, so that climate models can use them.",
}  # fmt: skip
CAR = """
[energy]
based_on = "vehicle"
max_price_per_kwh = 0.35
stale_after_s = 900

[[telemetry]]
kind = "replay"
file = "day.jsonl"
rate = {rate}

[meter]
currency = "EUR"
"""


def replay(folder: Path, begin: str, end: str, rate: int) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    part(folder / "day.jsonl", begin, end)
    (folder / "node.toml").write_text(CAR.format(rate=rate))


def submit(network: LocalNetwork, publisher: int, name: str, rows: int) -> str:
    answer = network.ask(
        publisher, "submit", model=str(DIGITS / "digits.onnx"), inputs=[str(DIGITS / "digits.npz")],
        name=name, split=f"0:{rows}", subject="machine-learning",
        purpose="reads handwritten digits",
    )  # fmt: skip
    return answer["job"]


def embedding(owner: Path, name: str, count: int) -> list[str | Path]:
    """Return the command that embeds ``count`` different texts for the project."""
    folder = owner.with_name(name)
    model, words = text_model(folder / "model"), itertools.product(WORDS[5:], repeat=7)
    (folder / "lines.txt").write_text("\n".join(map(" ".join, itertools.islice(words, count))))
    return [
        "embed", model, folder / "lines.txt", "--name", name, "--batch", "1", "--anew",
        "--purpose", "makes the officers' remarks searchable", "--subject", "climate",
        "--output", folder / "vectors.parquet", "--data-dir", owner,
    ]  # fmt: skip


@contextmanager
def meanwhile(command: list[str | Path]) -> Iterator[None]:
    with subprocess.Popen([*COMMAND, *command]) as process:
        try:
            yield
        finally:
            process.kill()


def photograph(url: str, pages: dict[str, str], folder: Path | None) -> None:
    with chromium() as browser:
        for size, scheme in itertools.product(SIZES, ("light", "dark")):
            width, height = SIZES[size]
            page = browser.new_page(
                viewport={"width": width, "height": height}, color_scheme=scheme,
                locale="en-GB", timezone_id="UTC",
            )  # fmt: skip
            for name, address in pages.items():
                page.goto(f"{url}#{address}")
                page.locator("h1").wait_for()
                page.get_by_text("Loading…").or_(page.get_by_text("Checking…")).first.wait_for(
                    state="detached", timeout=120_000
                )
                page.wait_for_timeout(1200)
                if (name, size, scheme) == ("machine", "desktop", "light"):
                    page.get_by_role("heading", name="Computing").wait_for()
                    box = page.get_by_role("region", name="Last 24 hours").bounding_box()
                    clip = {"x": 0, "y": 0, "width": width, "height": box["y"] + box["height"] + 14}
                    page.screenshot(path=PICTURE, clip=clip, full_page=True)
                if folder is not None:
                    page.screenshot(path=folder / f"{name}-{size}-{scheme}.png", full_page=True)
            page.close()
            if folder is None:
                return


def dashboard(folder: Path | None) -> None:
    interruptions = Interruptions()
    with tempfile.TemporaryDirectory() as scratch:
        network = LocalNetwork(Path(scratch), print)
        make_project(network, 5, **PROJECT)
        replay(network.folder(0), "00:00", "24:00", 600)
        try:
            network.up(5, 1, interruptions, while_we_live=True, slow_s=1.0)
            publisher = start_owner(network, interruptions)
            submit(network, publisher, "Barometer readings", 20)
            evening_ms = T0 + 21 * 60 * MINUTE + 55 * MINUTE
            wait_until("evening", lambda: network.ask(0, "timeline")["now_ms"] > evening_ms, 600)
            network.ask(0, "stop")
            wait_until("the car has stopped", lambda: network.ask(0, "ping") is None)
            wait_until("its timeline is saved", (network.folder(0) / "timeline.json").exists)
            replay(network.folder(0), "22:10", "24:00", 1)
            network.restart(0, interruptions)
            document(*embedding(network.folder(publisher), "Baltic, 1850 to 1859", 8_000))
            job = submit(network, publisher, "Thermometer readings", 2)
            wait_until("it computes", lambda: (network.ask(0, "status") or {}).get("works_on"), 300)
            pages = {
                "machine": "page=machine&node=0",
                "settings": "page=settings&node=0",
                "jobs": "page=jobs",
                "job": f"page=job&job={job}",
                "network": "page=network",
            }
            with serving(Fleet(None, network)) as served:
                photograph(served.url, pages, folder)
        finally:
            network.down(interruptions)


def network(_: Path | None) -> None:
    interruptions = Interruptions()
    with tempfile.TemporaryDirectory() as scratch:
        testnet = LocalNetwork(Path(scratch, "net"), print)
        try:
            testnet.up(
                6, 1, interruptions, while_we_live=True, foreground=True, cars=3, names=MACHINES,
                entry_points=ENTRY_POINTS,
            )  # fmt: skip
            with (
                serving(Fleet(Path(scratch, "publisher"), testnet)) as served,
                chromium() as browser,
            ):
                page = browser.new_page(
                    viewport={"width": 1152, "height": 800}, device_scale_factor=1.5, locale="en-GB"
                )
                page.set_default_timeout(300_000)
                page.goto(served.url)
                for name in ("Publish a job", "Peer discovery"):
                    page.get_by_role("button", name=name).click()
                page.locator(".vertex.caught").wait_for()
                page.get_by_role("button", name=f"Drive off {MACHINES[3]}").click()
                page.mouse.move(0, 0)
                page.locator(".vertex.gone").wait_for()
                page.wait_for_function(MID_JOB)
                picture = Image.open(io.BytesIO(page.locator(".hero").screenshot())).convert("RGB")
        finally:
            testnet.down(interruptions)
    small = picture.quantize(128, Image.Quantize.FASTOCTREE, dither=Image.Dither.NONE)
    small.save(PICTURE.with_stem("network-page"), optimize=True)


def project(folder: Path | None) -> None:
    interruptions, settings = Interruptions(), PageConfig(listen="127.0.0.1")
    with tempfile.TemporaryDirectory() as scratch, public.listener_for(settings) as listener:
        network = LocalNetwork(Path(scratch), print)
        owner = make_project(network, len(VOLUNTEERS), **PROJECT)
        (owner / "node.toml").write_text("visitors = true\n")
        try:
            network.up(
                len(VOLUNTEERS), 0, interruptions, while_we_live=True, slow_s=0.3, names=VOLUNTEERS
            )
            publisher = start_owner(network, interruptions)
            for number in range(6):
                wav(owner.parent / "talks" / f"{number}.wav", bursts(25, number))
            document(
                "transcribe", whisper(owner.parent / "whisper"), owner.parent / "talks", "--no-vad",
                "--name", "Interviews with crews", "--output", owner.parent / "talks.csv",
                "--data-dir", owner,
            )  # fmt: skip
            listed = [network.ask(publisher, "ping")["peer"]]
            view = partial(network.ask, publisher, "public", publishers=listed)
            with (
                public.serving(owner, listener, settings),
                chromium() as browser,
                meanwhile(embedding(owner, "North Atlantic, 1860 to 1869", 60_000)),
            ):
                wait_until(
                    "some is final", lambda: view()["work"]["amounts"].get("texts", 0) > 9000, 600
                )
                for size, scheme in itertools.product(SIZES, ("light", "dark")):
                    viewport = dict(zip(("width", "height"), SIZES[size], strict=True))
                    page = browser.new_page(viewport=viewport, color_scheme=scheme)
                    page.goto(public.address_of(listener, settings))
                    if (size, scheme) == ("desktop", "light"):
                        # Only the top, so that the README's first command stays near.
                        top = {"x": 0, "y": 0, "width": viewport["width"], "height": 939}
                        path = PICTURE.with_stem("project-page")
                        page.screenshot(path=path, clip=top, full_page=True)
                    if folder is not None:
                        page.screenshot(
                            path=folder / f"project-{size}-{scheme}.png", full_page=True
                        )
                    page.close()
        finally:
            network.down(interruptions)


def tab(_: Path | None) -> None:
    phone, car, gap, height = 390, 1180, 16, 760
    picture = Image.new("RGB", (phone + gap + car, height), "white")
    with (
        tempfile.TemporaryDirectory() as scratch,
        gateway.project(Path(scratch)) as served,
        tab_browser() as browser,
    ):
        pages = [
            start_tab(browser, served.url, viewport={"width": width, "height": height}, **more)
            for width, more in ((phone, {}), (car, {"color_scheme": "dark", "has_touch": True}))
        ]
        wait_until("both are there", lambda: gateway.online(served) == 2)
        with meanwhile(embedding(served.gateway.data_dir, "North Atlantic", 100_000)):
            wait_until("both compute", lambda: min(map(items, pages)) > 20, 600)
            for left, page in zip((0, phone + gap), pages, strict=True):
                page.get_by_text(re.compile("has results for [1-9]")).wait_for()
                picture.paste(Image.open(io.BytesIO(page.screenshot())), (left, 0))
    picture.quantize(128).save(PICTURE.with_stem("tab"), optimize=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", nargs="?", type=Path)
    parser.add_argument("--only", choices=("dashboard", "network", "project", "tab"))
    options = parser.parse_args()
    for take in (dashboard, network, project, tab):
        if options.only in (None, take.__name__):
            take(options.folder)
    STARTER.end()
