"""The defaults of a new network, with or without a project."""

import secrets

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import DEFAULT_VOTES_A_SUBNET, NetworkFile, NetworkParameters
from p2pfleet.core.model.puzzle import DEFAULT_BITS
from p2pfleet.core.model.swarm_key import SWARM_KEY_BYTES


def usual_parameters(
    name: str, owner: PeerId | None, closed: bool, testnet: bool = False
) -> NetworkParameters:
    """Return the parameters. Known members need no puzzle, and may share a subnet."""
    bits, votes = (0, 0) if closed or testnet else (DEFAULT_BITS, DEFAULT_VOTES_A_SUBNET)
    return NetworkParameters(name, testnet, owner, bits, votes, closed)


def new_network(
    parameters: NetworkParameters, bootstrap: tuple[str, ...] = (), swarm_key: bytes | None = None
) -> NetworkFile:
    """Return the network's file. A closed network without a ``swarm_key`` gets a new one."""
    if parameters.closed and swarm_key is None:
        swarm_key = secrets.token_bytes(SWARM_KEY_BYTES)
    return NetworkFile(parameters, bootstrap, swarm_key=swarm_key)


def listen_addresses(port: int) -> list[str]:
    """Return the setting ``listen`` of an owner's node that others dial at ``port``."""
    return [f"/ip4/0.0.0.0/tcp/{port}", f"/ip6/::/tcp/{port}"]
