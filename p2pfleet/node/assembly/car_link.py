"""Tie the connections of a testnet's node to its scripted car."""

import logging
from pathlib import Path

import msgspec
import trio

from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.telemetry.scripted_car import ScriptedCar
from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.files import locked

log = logging.getLogger(__name__)


async def follow_car(car: ScriptedCar, network: OpenNetwork) -> None:
    """Keep the node's link down while the car is not at home, until cancelled.

    A testnet with few laptops lists cars as entry points, and each drive changes their addresses.
    So a car that is at home corrects its own entry in the network file, and dials the others.
    """

    async def enter() -> None:
        if car.network_file is None:
            return
        try:
            own = network.addresses[0]
            network.enter_at(await trio.to_thread.run_sync(_relist, car.network_file, own))
        except (P2pfleetError, OSError) as error:
            log.warning("cannot update the testnet's entry points: %s", error)

    async def set_link(up: bool) -> None:
        await network.set_link(up)
        if up:
            await enter()

    await enter()
    await car.switch_link(set_link)


def _relist(file: Path, own: str) -> tuple[str, ...]:
    """Replace this node's entry in a network file by ``own``, and return all entries."""
    peer = own[own.index("/p2p/") :]
    with locked(file.parent):
        found = load_network(file)
        listed = tuple(own if one.endswith(peer) else one for one in found.bootstrap)
        if listed != found.bootstrap:
            save_network(file, msgspec.structs.replace(found, bootstrap=listed))
    return listed
