"""The browser that a node starts on its own machine, without a window.

It has one tab for the GPU, or one for each slot where it is the only sandbox (``in_browser``).
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable
from typing import Final

import trio

from p2pfleet.adapters.browser import (
    TabsConfig,
    fetch_engine,
    find_chromium,
    run_chromium,
    serve_tabs,
)
from p2pfleet.config.devices import BROWSER_MB, TAB_MB
from p2pfleet.config.machine_share import SMALL_UNIT_MB
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.node.tabs.pairing import hashed, new_secret
from p2pfleet.ports.tabs import Tab, TabRefused
from p2pfleet.runtime.executor.tab_slots import TabSlot
from p2pfleet.runtime.replies.sandbox import BrowserView, TabView
from p2pfleet.system import listen
from p2pfleet.system.browsers import BROWSERS, INSTALL_ADVICE
from p2pfleet.system.processes import is_root

log = logging.getLogger(__name__)

PROFILE: Final = "browser"
RETRY_S: Final = 120.0
PAIR_ADVICE: Final = "Or keep a tab open in any browser: 'p2pfleet devices pair' gives its address."
_STATES: Final = ("computing", "ready", "paused")


def tab_count(config: NodeConfig) -> int:
    """Return the number of tabs: one for each slot, as far as the smallest units fit."""
    if not config.in_browser:
        return 1
    return min(config.slots, (config.units_memory_mb - BROWSER_MB) // (TAB_MB + SMALL_UNIT_MB))


def jobs_bytes(config: NodeConfig) -> int:
    """Return the memory for the jobs in all the tabs together."""
    if config.in_browser:
        return max(0, config.units_memory_mb - BROWSER_MB - TAB_MB * tab_count(config)) * 2**20
    return max(0, config.browser_mb - BROWSER_MB) * 2**20


def browser_obstacle(config: NodeConfig) -> P2pfleetError | None:
    """Return why the browser cannot be started for this configuration, if that is known."""
    if not config.in_browser:
        return _gpu_obstacle(config)
    if missing := missing_browser():
        return missing
    if tab_count(config) < 1:
        least_mb = BROWSER_MB + TAB_MB + SMALL_UNIT_MB
        return usage_error(
            f"the browser for strangers' jobs needs {least_mb:,} MiB, and the limit is "
            f"{config.units_memory_mb:,} MiB.",
            f"Set total_memory_mb to {least_mb + SMALL_UNIT_MB} or more in node.toml.",
        )
    return None


def missing_browser() -> P2pfleetError | None:
    """Return the error for a machine that needs a browser for strangers' jobs, if it has none."""
    if find_chromium() is not None:
        return None
    return usage_error(
        f"strangers' jobs run in a browser here, and no {BROWSERS} was found.",
        f"{INSTALL_ADVICE} {PAIR_ADVICE}",
    )


def _gpu_obstacle(config: NodeConfig) -> P2pfleetError | None:
    least_mb = BROWSER_MB + SMALL_UNIT_MB
    if not config.slots:
        return usage_error(
            "the GPU would get no work, because this node is not a volunteer.",
            'Add "volunteer" to roles in node.toml, and set slots to 1 or more.',
        )
    if is_root():
        return usage_error(
            "the GPU cannot be used as root, because the browser's sandbox does not work then.",
            "Run the node as an ordinary user.",
        )
    if find_chromium() is None:
        return usage_error(
            f"the GPU is reached through {BROWSERS}, and neither is installed.", INSTALL_ADVICE
        )
    if config.total_memory_mb is not None and config.total_memory_mb - config.memory_mb < least_mb:
        return usage_error(
            f"the GPU's browser needs {least_mb:,} MiB, and total_memory_mb leaves "
            f"{config.total_memory_mb - config.memory_mb:,} MiB beside one unit.",
            f"Raise total_memory_mb to {config.memory_mb + least_mb} in node.toml, or lower "
            "memory_mb.",
        )
    return None


class OwnBrowser:
    """Keeps the browser running. Its failure never stops the node.

    Attributes:
        problem: Why it does not run, with the remedy.
    """

    def __init__(
        self, config: Callable[[], NodeConfig], tabs: OwnTabs, fair_share: FairShare
    ) -> None:
        self._config, self._tabs, self._fair_share = config, tabs, fair_share
        self._numbers: dict[str, int] = {}  # of the tabs, by the hashes of their secrets
        self._slots: dict[int, TabSlot] = {}
        self.problem: str | None = None
        self._units = 0
        self._running, self._count = trio.CancelScope(), 0

    def view(self) -> BrowserView:
        """Describe the browser for JSON, like a paired device: by its busiest tab."""
        views = [self._tabs.view(slot) for slot in self._slots.values()]
        views.sort(key=lambda one: (_STATES.index(one["state"]), not one["gpu"], not one["skips"]))
        absent: TabView = {"state": "away", "job": None, "gpu": False, "skips": None}
        return {
            **(views[0] if views else absent),
            "tabs": len(views),
            "units": self._units + sum(slot.executed for slot in self._slots.values()),
            "problem": self.problem,
        }

    def resize(self) -> None:
        """Start the browser again if the owner's new limits change the number of tabs."""
        if tab_count(self._config()) != self._count:
            self._running.cancel()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            config = self._config()
            self._running, self._count = trio.CancelScope(), tab_count(config)
            with self._running:
                try:
                    await self._run(config)
                except P2pfleetError as error:
                    if self.problem != str(error):
                        what = "browser" if config.in_browser else "GPU"
                        log.warning("the %s is not used: %s", what, error)
                    self.problem = str(error)
                await trio.sleep(RETRY_S)

    async def _run(self, config: NodeConfig) -> None:
        if obstacle := browser_obstacle(config):
            raise obstacle
        profile, gpu = config.data_dir / PROFILE, config.devices.gpu
        if config.in_browser:
            # A tab would only retry, and nobody would learn why it is not ready.
            await trio.to_thread.run_sync(fetch_engine, abandon_on_cancel=True)
            # It may be another browser's or, in a folder that was moved, another system's.
            await trio.to_thread.run_sync(shutil.rmtree, profile, True)
        secrets = [new_secret() for _ in range(self._count)]
        self._numbers = {hashed(secret): number for number, secret in enumerate(secrets)}
        served = TabsConfig(
            title="this machine",
            download_bytes=2**30,
            tabs_max=16 * self._count,
            own_tabs_max=16 * self._count,
            own_buffer_bytes=TabsConfig.buffer_bytes,
        )
        advice = "Bring the loopback device up."
        with listen("The browser's server", "127.0.0.1", 0, advice) as socket:
            page = f"http://127.0.0.1:{socket.getsockname()[1]}/#start{'&own' * config.in_browser}"
            urls = [
                f"{page}{'&gpu=off' * (number > 0 or not gpu)}&code={secret}"
                for number, secret in enumerate(secrets)
            ]
            async with serve_tabs(self._serve, socket, served), run_chromium(urls, profile, gpu):
                self.problem = None
                reach = "may reach the GPU's driver" if gpu else "run on the processor"
                log.info("started a browser (tabs: %d), in whose sandbox jobs %s", len(urls), reach)
                await trio.sleep_forever()

    async def _serve(self, tab: Tab) -> None:
        number = self._numbers.get(hashed(tab.secret))
        if number is None:
            raise TabRefused("This server is only for the node's own browser.")
        gpu = self._config().devices.gpu and number == 0
        slot = self._slots[number] = TabSlot(
            tab, self._fair_share, lambda: jobs_bytes(self._config()), tries_gpu=gpu
        )
        try:
            await self._tabs.use(slot)
        finally:
            self._units += slot.executed
            if self._slots.get(number) is slot:
                del self._slots[number]
