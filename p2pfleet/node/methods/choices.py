"""The control methods on the owner's choices: whose work to do, whom to trust, and the settings."""

from typing import Any

import trio

from p2pfleet.core.model.ids import given_peer
from p2pfleet.node.project.trust import end_trust, give_trust
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.node.settings import READ_AT_START
from p2pfleet.node.work_filter import FilterChange
from p2pfleet.ports.replies.node import (
    SettingsView,
    WorkView,
)


class ChoiceMethods:
    """Its methods raise :class:`P2pfleetError`."""

    def __init__(self, node: NodeService) -> None:
        self.config = node.config
        self.driver = node.driver
        self.machine = node.machine
        self.work_filter = node.work_filter
        self.keeper = node.keeper
        self._restart = node.restart

    @rpc
    async def work(self) -> WorkView:
        """List publishers and jobs, with whether this node works for them and why not."""
        node = self.driver.node
        abilities = self.machine.abilities(self.config.network, node.consent)
        return {**self.work_filter.view(node), "abilities": abilities}

    @rpc
    async def choose(self, change: FilterChange, /) -> WorkView:
        """Save and apply a change of the work filter, and reply as ``work`` does."""
        await self.work_filter.change(change, self.driver.carry_out)
        if change.reset:
            return await self.untrust(None if change.peer is None else (change.peer,))
        return await self.work()

    @rpc
    async def trust(self, peers: tuple[str, ...]) -> WorkView:
        """Trust these publishers' models, and reply as ``work`` does."""
        keys = [given_peer(one) for one in peers]
        await self.keeper.save(names=False)
        config, grade = self.machine.config, self.machine.native_grade
        await trio.to_thread.run_sync(give_trust, config, grade, self.config.data_dir, keys)
        await self.machine.apply_backend()
        return await self.work()

    @rpc
    async def untrust(self, peers: tuple[str, ...] | None = None) -> WorkView:
        """End the trust in these publishers, or in all of the project, and stop their models."""
        keys = None if peers is None else [given_peer(one) for one in peers]
        with trio.CancelScope(shield=True):  # also if the caller goes away
            await trio.to_thread.run_sync(end_trust, self.config.data_dir, keys)
            await self.machine.apply_backend()
        return await self.work()

    @rpc
    async def settings(self) -> SettingsView:
        """See :meth:`Settings.view`."""
        return self.machine.settings.view()

    @rpc
    async def configure(self, changes: dict[str, Any], /) -> SettingsView:
        """See :meth:`Settings.change`. The node restarts for a setting that needs it."""
        view = await self.machine.settings.change(changes)
        if (late := sorted(changes.keys() & READ_AT_START)) and not await self._restart():
            view["warnings"].append(f"{late[0]} is saved, and applies once you restart the node.")
        return view
