"""A link that outlives its node: it goes on with the folder's next node, or with one of its own.

A command's embedded node serves other commands too, and ends when its own command does. A call that
it has not answered is repeated. A stopping node first answers the calls that it has begun, so only
a crash or a long call can leave a request half done.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final

import trio

from p2pfleet.adapters.control.client import ControlClient, NodeGone, NoNode, NotReady
from p2pfleet.adapters.store.data_folder import FolderInUse
from p2pfleet.api.link import EmbeddedLink, SocketLink, node_is_running
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project import transitions
from p2pfleet.system.nurseries import background

RESTART_S: Final = 2.0
"""How long a free folder is left to a node of ``p2pfleet run``, which may be restarting."""
REPEATS_MAX: Final = 3

OwnNode = Callable[[], AbstractAsyncContextManager[EmbeddedLink]]


class FollowingLink:
    """Link to whichever node runs in a data folder. See :func:`follow_nodes`."""

    def __init__(
        self, place: DataDir, own_node: OwnNode, nursery: trio.Nursery, replaces_run: bool
    ) -> None:
        self._place, self._own_node, self._nursery = place, own_node, nursery
        self._replaces_run = replaces_run
        self._is_temporary = False
        self._connecting, self._leaving, self._left = trio.Lock(), trio.Event(), trio.Event()
        self.block = trio.CancelScope()
        self.current: SocketLink | EmbeddedLink | None = None

    async def call(self, method: str, **params: Any) -> object:
        """See :meth:`Link.call`."""
        repeats = 0
        while True:
            link = await self.connect(may_restart=not self._is_temporary)
            try:
                return await link.call(method, **params)
            except NodeGone:
                repeats += 1
                if repeats > REPEATS_MAX or not (self._is_temporary or self._replaces_run):
                    raise
                if self.current is link:
                    self.current = None

    async def connect(self, may_restart: bool) -> SocketLink | EmbeddedLink:
        """Return the link to the present node, waiting for one that starts or stops."""
        async with self._connecting:
            until = trio.current_time() + transitions.PATIENCE_S
            free_at = trio.current_time() + (RESTART_S if may_restart else 0)
            while self.current is None:
                try:
                    self.current = await self._next(trio.current_time() >= free_at)
                except NoNode:
                    await trio.sleep(transitions.POLL_S)
                except (NodeGone, FolderInUse) as error:
                    if not transitions.is_passing(error) or trio.current_time() > until:
                        raise
                    if isinstance(error, NotReady) and not self._is_temporary:
                        free_at = trio.current_time() + RESTART_S
                    await trio.sleep(transitions.POLL_S)
            return self.current

    async def _next(self, may_start: bool) -> SocketLink | EmbeddedLink:
        def ask() -> bool:
            ping: Any = ControlClient(self._place.folder).call("ping")
            node_is_running(self._place)  # refuses a node of another network
            return bool(ping.get("temporary"))

        try:
            self._is_temporary = await trio.to_thread.run_sync(ask, abandon_on_cancel=True)
        except NoNode:
            if not may_start:
                raise
            own: EmbeddedLink = await self._nursery.start(self._run_own)
            return own
        return SocketLink(self._place.folder)

    async def _run_own(self, task_status: trio.TaskStatus[EmbeddedLink]) -> None:
        async with self._own_node() as link:
            task_status.started(link)
            try:
                await self._leaving.wait()
            finally:
                self.block.cancel()  # if the node is told to stop, the command ends too
        self._left.set()

    async def close(self) -> None:
        """Stop the own node in good order, if there is one."""
        if isinstance(self.current, EmbeddedLink):
            self._leaving.set()
            await self._left.wait()


@asynccontextmanager
async def follow_nodes(
    place: DataDir, own_node: OwnNode, *, running: bool, replaces_run: bool = True
) -> AsyncIterator[FollowingLink]:
    """Keep a link to a node in the data folder during the block.

    Args:
        place: The data folder.
        own_node: Runs a node in this process, once the folder is free.
        running: The caller has seen a node there, which may now be restarting.
        replaces_run: Also go on if a node of ``p2pfleet run`` stops. A command that waits for hours
            must not, since its own node would keep that one from starting again.

    Raises:
        P2pfleetError: The folder stays in use without a node that answers, or none can start.
    """
    async with background() as nursery:
        link = FollowingLink(place, own_node, nursery, replaces_run)
        await link.connect(may_restart=running)
        with link.block:
            yield link
        await link.close()
