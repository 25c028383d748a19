"""Single nodes: their folders, settings and clocks."""

from __future__ import annotations

import contextlib
from pathlib import Path

from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.testnet.netns import Host, Internet
from tests.e2e.hosts import PORT, node_in
from tests.e2e.local import NodeProcess

PARAMETERS = NetworkParameters("testnet-lost", testnet=True)


class Place:
    """An internet, a network file, and nodes that end with the test."""

    def __init__(self, folder: Path, internet: Internet, stack: contextlib.ExitStack) -> None:
        self.internet = internet
        self.network = folder / "network.toml"
        self._folder = folder
        self._stack = stack
        self.write()

    def write(self, *bootstrap: str) -> None:
        """The network file, with these addresses to start from."""
        save_network(self.network, NetworkFile(PARAMETERS, bootstrap))

    def node(self, host: Host, profile: str = "volunteer") -> NodeProcess:
        """A node that listens wherever its host is; not started yet."""
        process = node_in(
            host, self._folder / host.name, profile, self.network, f"/ip4/0.0.0.0/tcp/{PORT}"
        )
        self._stack.callback(process.stop)
        return process


def peers(node: NodeProcess) -> dict[str, str]:
    """The peers that have said who they are, and where they are connected."""
    return {one["peer"]: one["address"] for one in node.client.call("peers") if one["software"]}


def own_id(node: NodeProcess) -> str:
    return str(node.client.call("status")["peer"])


NETWORK = NetworkFile(NetworkParameters("testnet-recording", testnet=True))


def config(folder: Path, *, bootstrap: tuple[str, ...] = (), slots: int = 1) -> NodeConfig:
    return NodeConfig(
        data_dir=folder,
        network=NETWORK,
        listen=("/ip4/127.0.0.1/tcp/0",),
        bootstrap=bootstrap,
        roles=("volunteer",) if slots else ("publisher",),
        slots=slots,
        recording=True,
    )


LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
