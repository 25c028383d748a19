"""Start a browser on this machine, with tabs that only this process can reach."""

import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from p2pfleet.adapters.browser import TabsConfig, fetch_engine, run_chromium, serve_tabs
from p2pfleet.core.rules.tabs import ADDRESS_BYTES, MODEL_MAX_BYTES
from p2pfleet.node.tabs.gpu_probe import software_allowed
from p2pfleet.node.tabs.pairing import hashed, new_secret
from p2pfleet.ports.tabs import Tab, TabRefused
from p2pfleet.system import listen


@asynccontextmanager
async def open_tabs(
    count: int,
    use: Callable[[int, Tab], Awaitable[None]],
    profile: Path,
    gpu: bool,
    program: str | None = None,
) -> AsyncIterator[None]:
    """Call ``use`` with each tab's number whenever it connects. Only number 0 gets the ``gpu``.

    Raises:
        P2pfleetError: No browser is installed, or it does not start.
    """
    secrets = [new_secret() for _ in range(count)]
    numbers = {hashed(secret): number for number, secret in enumerate(secrets)}

    async def serve(tab: Tab) -> None:
        if (number := numbers.get(hashed(tab.secret))) is None:
            raise TabRefused("This server is only for the node's own browser.")
        await use(number, tab)

    served = TabsConfig(
        title="this machine",
        download_bytes=MODEL_MAX_BYTES + ADDRESS_BYTES,
        tabs_max=16 * count,
        own_tabs_max=16 * count,
        message_bytes=TabsConfig.buffer_bytes // 2,  # a group's logits
        own_buffer_bytes=TabsConfig.buffer_bytes,
    )
    with listen("The browser's server", "127.0.0.1", 0, "Bring the loopback device up.") as socket:
        page = f"http://127.0.0.1:{socket.getsockname()[1]}/#start&own"
        first = "&gpu=force" if software_allowed() else ""
        urls = [
            f"{page}{first if gpu and not number else '&gpu=off'}&code={secret}"
            for number, secret in enumerate(secrets)
        ]
        async with serve_tabs(serve, socket, served), run_chromium(urls, profile, gpu, program):
            yield


@asynccontextmanager
async def gpu_tab(data_dir: Path) -> AsyncIterator[Tab]:
    """Yield a ready tab with the GPU, in a browser of its own. Raises :class:`P2pfleetError`.

    Its profile is beside that of the node in ``data_dir``, so that both meet the same obstacles.
    """
    arrivals, arrived = trio.open_memory_channel[Tab](0)

    async def use(number: int, tab: Tab) -> None:
        while not tab.ready:
            await tab.changed()
        await arrivals.send(tab)
        await trio.sleep_forever()

    await trio.to_thread.run_sync(fetch_engine, abandon_on_cancel=True)
    place = data_dir if os.access(data_dir, os.W_OK | os.X_OK) else None
    with tempfile.TemporaryDirectory(
        prefix="browser-", dir=place, ignore_cleanup_errors=True
    ) as profile:
        async with open_tabs(1, use, Path(profile), gpu=True):
            yield await arrived.receive()
