"""Client link to a node, shared by the Python API and the command line.

A link calls the methods of the control socket, either over that socket or directly on a node in
this process. The node's modules are imported only when one is started.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.node.data_dir import DataDir, check_network, ready_folder
from p2pfleet.node.logs import logged_aside
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.node import STATUS

if TYPE_CHECKING:
    from p2pfleet.node.app import RunningNode

LOG_FILE = "client.log"
CALL_TIMEOUT_S = 4 * 3600.0
"""One call may read a large table, or store a large model and try it."""


class EmbeddedLink:
    """Link to a node in this process."""

    def __init__(self, node: RunningNode) -> None:
        self.node = node

    async def call(self, method: str, **params: Any) -> object:
        """See :meth:`Link.call`."""
        return await self.node.call(method, **params)


class SocketLink:
    """Link to the node that runs in a data folder."""

    def __init__(self, folder: Path) -> None:
        self._client = ControlClient(folder, CALL_TIMEOUT_S)

    async def call(self, method: str, **params: Any) -> object:
        """See :meth:`Link.call`."""
        ask = partial(self._client.call, method, **params)
        return await trio.to_thread.run_sync(ask, abandon_on_cancel=True)


def node_is_running(place: DataDir) -> bool:
    """Return whether a node runs in the data folder. Blocks; raises if its network is wrong."""
    client = ControlClient(place.folder)
    if not client.alive():
        return False
    check_network(place, STATUS.call_sync(client)["network"])
    return True


def publisher_config(place: DataDir) -> NodeConfig:
    """Set the data folder up if needed, and return a publisher-only configuration. Blocks."""
    ready_folder(place)
    return load_config(None, data_dir=place.folder, network=place.network, roles=("publisher",))


@asynccontextmanager
async def open_embedded(config: NodeConfig) -> AsyncIterator[EmbeddedLink]:
    """Run a node in this process for the duration of the block."""
    from p2pfleet.node.app import open_node

    async with open_node(config, temporary=True) as node:
        yield EmbeddedLink(node)


@asynccontextmanager
async def open_link(place: DataDir) -> AsyncIterator[Link]:
    """Link to the node in the data folder, or run a publisher there if none is running.

    Raises :class:`P2pfleetError` if the folder belongs to no network or to another one, or the node
    cannot be started.
    """
    if await trio.to_thread.run_sync(node_is_running, place):
        yield SocketLink(place.folder)
        return
    from p2pfleet.api.job import warn_caller
    from p2pfleet.node.renewal import other_key_warning

    config = await trio.to_thread.run_sync(publisher_config, place)
    if warning := other_key_warning(config.data_dir):
        warn_caller([warning])
    with logged_aside(config.data_dir / LOG_FILE, config.log_level):
        async with open_embedded(config) as link:
            yield link
