"""The node that publishes for a program: the one that runs in the data folder, or one of its own.

Both are asked in the same words, those of the control socket.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Protocol

import trio

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.control.server import Method
from p2pfleet.config.node_file import load_config
from p2pfleet.node.app import open_node
from p2pfleet.node.data_dir import DataDir, check_network, ready_folder
from p2pfleet.node.logs import logged_aside
from p2pfleet.node.rpc import methods_of

LOG_FILE = "client.log"


class Link(Protocol):
    """A way to ask a node something."""

    async def call(self, method: str, **params: Any) -> Any:
        """What the node answers, as JSON has it. Raises :class:`P2pfleetError`."""
        ...


class _Inside:
    """A node of this very process."""

    def __init__(self, methods: Mapping[str, Method]) -> None:
        self._methods = methods

    async def call(self, method: str, **params: Any) -> Any:
        return await self._methods[method](params)


class _Through:
    """A node behind its control socket."""

    def __init__(self, client: ControlClient) -> None:
        self._client = client

    async def call(self, method: str, **params: Any) -> Any:
        ask = partial(self._client.call, method, **params)
        return await trio.to_thread.run_sync(ask, abandon_on_cancel=True)


@asynccontextmanager
async def open_link(place: DataDir) -> AsyncIterator[Link]:
    """Ask the node that runs in the data folder meant; if none does, run a publisher there while
    the block lasts.

    Raises :class:`P2pfleetError` if the folder belongs to no network or to another one, or the node
    cannot be started.
    """
    client = ControlClient(place.folder)
    if await trio.to_thread.run_sync(client.alive):
        through = _Through(client)
        check_network(place, (await through.call("status"))["network"])
        yield through
        return
    await trio.to_thread.run_sync(ready_folder, place)
    config = load_config(None, data_dir=place.folder, network=place.network, roles=("publisher",))
    with logged_aside(config.data_dir / LOG_FILE, config.log_level):
        async with open_node(config) as node:
            yield _Inside(methods_of(node))
