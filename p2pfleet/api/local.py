"""A client with its own test network of local processes, which stop when it closes."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import trio

from p2pfleet.api.trio_client import TrioClient, open_client
from p2pfleet.core.errors import usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import MAX_NODES
from p2pfleet.testnet.temporary import temporary_network

log = logging.getLogger(__name__)


@asynccontextmanager
async def local_client(nodes: int, liars: int) -> AsyncIterator[TrioClient]:
    """Yield a client of ``nodes`` local volunteers, the last ``liars`` of which lie.

    The nodes end even if this process is killed. Raises :class:`P2pfleetError`.
    """
    if not 1 <= nodes <= MAX_NODES or not 0 <= liars <= nodes:
        raise usage_error(
            f"cannot start a local network of {nodes} nodes with {liars} liars.",
            f"Use 1 to {MAX_NODES} nodes, and no more liars than nodes.",
        )
    interruptions, held = Interruptions(), ExitStack()
    folder, network = held.enter_context(temporary_network("local", interruptions, log.info))
    home = folder / "publisher"
    up = partial(
        network.up, nodes, liars, interruptions,
        while_we_live=True, foreground=True, only_for=[DataDir(home, None)],
    )  # fmt: skip
    try:
        await trio.to_thread.run_sync(up)
        async with open_client(network.network_file, home) as client:
            yield client
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(held.close)
