"""A client with its own test network of local processes, which stop when it closes."""

from __future__ import annotations

import logging
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from p2pfleet.api.trio_client import TrioClient, open_client
from p2pfleet.core.errors import usage_error
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import MAX_NODES, LocalNetwork

log = logging.getLogger(__name__)


@asynccontextmanager
async def local_client(nodes: int, liars: int) -> AsyncIterator[TrioClient]:
    """``nodes`` volunteers, the last ``liars`` of them lying, and a client, while the block lasts.

    Should this process be killed, the nodes notice and end. Raises :class:`P2pfleetError`.
    """
    if not 1 <= nodes <= MAX_NODES or not 0 <= liars <= nodes:
        raise usage_error(
            f"cannot start a local network of {nodes} nodes with {liars} liars.",
            f"Use 1 to {MAX_NODES} nodes, and no more liars than nodes.",
        )
    interruptions = Interruptions()
    folder = Path(tempfile.mkdtemp(prefix="p2pfleet-local-"))
    network = LocalNetwork(folder / "network", log.info)
    up = partial(network.up, nodes, liars, interruptions, while_we_live=True, foreground=True)
    try:
        await trio.to_thread.run_sync(up)
        async with open_client(network.network_file, folder / "publisher") as client:
            yield client
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(network.down, interruptions)
            await trio.to_thread.run_sync(partial(shutil.rmtree, folder, ignore_errors=True))
