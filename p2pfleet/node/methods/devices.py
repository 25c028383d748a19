"""The control methods on the owner's paired machines and devices."""

from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.ports.replies.node import (
    MachineView,
)
from p2pfleet.ports.replies.sandbox import DeviceName, PairingCode, TabsView


class DeviceMethods:
    """Its methods raise :class:`P2pfleetError`."""

    def __init__(self, node: NodeService) -> None:
        self.driver = node.driver
        self.machine = node.machine
        self.own_machines = node.own_machines

    @rpc
    async def machines(self) -> list[MachineView]:
        """Ask the owner's paired machines for their status."""
        return await self.own_machines.query()

    @rpc
    async def machine_add(self, name: str, peer: str) -> dict[str, str]:
        """Pair a machine, and return the peer id with which that machine pairs this one."""
        await self.own_machines.add(name, peer)
        return {"me": peer_text(self.driver.node.me)}

    @rpc
    async def machine_remove(self, name: str) -> None:
        """Stop exchanging status reports with a machine."""
        await self.own_machines.remove(name)

    @rpc
    async def devices(self) -> TabsView:
        """List the paired devices."""
        return self.machine.tabs_view()

    @rpc
    async def device_pair(self, name: str = "") -> PairingCode:
        """See :meth:`Devices.pair`."""
        return await self.machine.devices.pair(name)

    @rpc
    async def device_pair_cancel(self) -> None:
        """Withdraw the open pairing code."""
        self.machine.devices.close_code()

    @rpc
    async def device_remove(self, device: str) -> DeviceName:
        """See :meth:`Devices.remove`."""
        return await self.machine.devices.remove(device)
