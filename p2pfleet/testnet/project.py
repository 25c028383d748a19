"""Make a local network a project, for the demo."""

import time
from pathlib import Path
from typing import Any

from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.data_dir import make_folder
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions


def make_project(network: LocalNetwork, volunteers: int, **fields: Any) -> Path:
    """Prepare a ``network`` that has not started, and return the data folder of its owner.

    Args:
        network: Start it with that many volunteers; then call :func:`start_owner`.
        volunteers: Their number. The owner is the next node.
        **fields: The fields of the project's description.
    """
    folder = network.folder(volunteers)
    make_folder(folder)
    owner = folder_key(folder)
    parameters = NetworkParameters(f"testnet-{owner.peer.hex()[-8:]}", True, owner.peer)
    save_network(network.network_file, NetworkFile(parameters))
    sign_project(folder, parameters, owner, time.time_ns() // 10**6, **fields)
    return folder


def start_owner(network: LocalNetwork, interruptions: Interruptions) -> int:
    """Add the network's address to the description, start the owner, and return its number."""
    folder, found = network.folder(len(network.nodes)), load_network(network.network_file)
    now_ms = time.time_ns() // 10**6
    sign_project(folder, found.parameters, folder_key(folder), now_ms, addresses=found.bootstrap)
    return network.add_publisher(interruptions)
