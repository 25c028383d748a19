"""Give the node this machine's GPU: a browser without a window, as one more tab."""

from __future__ import annotations

import hmac
import logging
import os
from collections.abc import Callable
from typing import Any, Final

import trio

from p2pfleet.adapters.browser import TabsConfig, find_chromium, run_chromium, serve_tabs
from p2pfleet.config.devices import BROWSER_MB
from p2pfleet.config.machine_share import SMALL_UNIT_MB
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.node.tabs.pairing import hashed, new_secret
from p2pfleet.ports.tabs import Tab, TabRefused
from p2pfleet.runtime.executor.tab_slots import TabSlot
from p2pfleet.system import listen

log = logging.getLogger(__name__)

PROFILE: Final = "browser"
RETRY_S: Final = 600.0


def is_root() -> bool:
    """Whether this process runs as root."""
    return os.geteuid() == 0


def gpu_obstacle(config: NodeConfig) -> P2pfleetError | None:
    """Return why the browser cannot be started for this configuration, if that is known."""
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
            "the GPU is reached through Chromium or Chrome, and neither is installed.",
            "Install one (on Debian: apt-get install chromium), or name it in CHROMIUM.",
        )
    if config.total_memory_mb is not None and config.total_memory_mb - config.memory_mb < least_mb:
        return usage_error(
            f"the GPU's browser needs {least_mb:,} MiB, and total_memory_mb leaves "
            f"{config.total_memory_mb - config.memory_mb:,} MiB beside one unit.",
            f"Raise total_memory_mb to {config.memory_mb + least_mb} in node.toml, or lower "
            "memory_mb.",
        )
    return None


class GpuBrowser:
    """Keeps the browser running. Its failure never stops the node."""

    def __init__(
        self, config: Callable[[], NodeConfig], tabs: OwnTabs, fair_share: FairShare
    ) -> None:
        self._config, self._tabs, self._fair_share = config, tabs, fair_share
        self._secret = new_secret()
        self._slot: TabSlot | None = None
        self._problem: str | None = None
        self._units = 0

    def view(self) -> dict[str, Any]:
        """Describe the browser for JSON, like a paired device."""
        slot = self._slot
        absent = {"state": "away", "job": None, "gpu": False, "skips": None}
        return {
            **(absent if slot is None else self._tabs.view(slot)),
            "units": self._units + (0 if slot is None else slot.executed),
            "problem": self._problem,
        }

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            try:
                await self._run()
            except P2pfleetError as error:
                if self._problem != str(error):
                    log.warning("the GPU is not used: %s", error)
                self._problem = str(error)
            await trio.sleep(RETRY_S)

    async def _run(self) -> None:
        config = self._config()
        if obstacle := gpu_obstacle(config):
            raise obstacle
        served = TabsConfig(title="this machine", download_bytes=2**30)
        with listen("The GPU's server", "127.0.0.1", 0, "Bring the loopback device up.") as socket:
            url = f"http://127.0.0.1:{socket.getsockname()[1]}/#start&code={self._secret}"
            async with (
                serve_tabs(self._serve, socket, served),
                run_chromium(url, config.data_dir / PROFILE),
            ):
                self._problem = None
                log.info("started a browser, in whose sandbox jobs may reach the GPU's driver")
                await trio.sleep_forever()

    async def _serve(self, tab: Tab) -> None:
        if not hmac.compare_digest(hashed(tab.secret), hashed(self._secret)):
            raise TabRefused("This server is only for the node's own browser.")
        slot = self._slot = TabSlot(tab, self._fair_share, self._job_bytes)
        try:
            await self._tabs.use(slot)
        finally:
            self._units += slot.executed
            if self._slot is slot:
                self._slot = None

    def _job_bytes(self) -> int:
        return max(0, self._config().browser_mb - BROWSER_MB) * 2**20
