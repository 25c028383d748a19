"""Find the addresses at which other machines can reach a data folder's node."""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.addresses import check_bootstrap, on_loopback
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import is_on
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.system.sockets import allow_restart

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

logger = logging.getLogger(__name__)

FIRST_PORT = 4741
PUBLISHED_FILE = "published.json"
_PORTS_TRIED = 100
_PUBLISHED_KEPT = 4
_DIRECT_IPV4 = re.compile(r"/ip4/([0-9.]+)/tcp/([0-9]+)/p2p/[^/]+")
_Endpoint = tuple[str, Annotated[int, msgspec.Meta(ge=1, le=65535)]]


def published_endpoints(folder: Path) -> tuple[tuple[str, int], ...]:
    """Return the public hosts and ports given out for the node of ``folder``, newest first."""
    try:
        return _published_file(folder).load()[:_PUBLISHED_KEPT]
    except P2pfleetError as error:
        logger.debug("%s", error.message)
        return ()


def _published_file(folder: Path) -> JsonFile[tuple[tuple[str, int], ...]]:
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / PUBLISHED_FILE, (), "Delete it.", tuple[_Endpoint, ...])


def record_published(folder: Path, addresses: Sequence[str]) -> tuple[str, ...]:
    """Record the public ports among ``addresses``, so that UPnP keeps them; return the latter."""
    direct = filter(None, map(_DIRECT_IPV4.fullmatch, addresses))
    public = [(one[1], int(one[2])) for one in direct if ip_address(one[1]).is_global]
    if public:
        ports = {port for _, port in public}
        older = [one for one in published_endpoints(folder) if one[1] not in ports]
        _published_file(folder).save((*public, *older)[:_PUBLISHED_KEPT])
    return tuple(addresses)


def running_addresses(folder: Path, network: NetworkFile) -> tuple[str, ...]:
    """Return the bootstrap addresses of the node that runs in ``folder``.

    Anybody may read an open network's file, so it gets only the addresses that strangers are told.

    Raises:
        P2pfleetError: No node is running there, or it is on another network.
    """
    status = STATUS.call_sync(ControlClient(folder))
    if status["network"]["id"] != network.id.hex():
        raise usage_error(
            f"The node in {folder} is on a different network from {network.parameters.name}.",
            "Use that node's network file, or select another node with --data-dir.",
        )
    from p2pfleet.adapters.network.addresses import is_link_local

    known = status["addresses"] if network.parameters.closed else status["told"]
    found = tuple(one for one in known if check_bootstrap(one) is None and not is_link_local(one))
    if all(map(on_loopback, status["addresses"])):  # a network on one machine
        return found
    return record_published(folder, [one for one in found if not on_loopback(one)])


def own_addresses(folder: Path, network: NetworkFile, peer: str) -> tuple[str, ...]:
    """Return where the node of ``folder`` listens, or will listen once it is started.

    The result is empty if the folder is not on ``network``, or if its node is stopped and has no
    fixed port.
    """
    if not is_on(folder, network):
        return ()
    return with_or_without_node(
        folder,
        lambda _: running_addresses(folder, network),
        lambda: _configured_addresses(folder, peer),
    )


def _configured_addresses(folder: Path, peer: str) -> tuple[str, ...]:
    if not (folder / NODE_FILE).exists():
        return ()
    from p2pfleet.adapters.network.addresses import expand, is_link_local, parse_listen

    config = load_config(None, data_dir=folder)
    fixed = [one for one in config.listen if not one.endswith("/tcp/0")]
    found = list(config.announce) or [str(one) for one in expand(map(parse_listen, fixed))]
    if not all(map(on_loopback, fixed)):
        found = [one for one in found if not on_loopback(one) and not is_link_local(one)]
    if config.upnp_mode == "on" and not config.announce:
        found += _forwarded(folder, found, peer)
    return record_published(folder, [f"{one}/p2p/{peer}" for one in dict.fromkeys(found)])


def _forwarded(folder: Path, listening: list[str], peer: str) -> list[str]:
    """Return the public address that the node will ask its router for; nothing is mapped yet."""
    from p2pfleet.adapters.network.nat.upnp import NoMapping, Router

    ports = [int(one.rpartition("/")[2]) for one in listening if not on_loopback(one)]
    if not ports:
        return []
    try:
        router = Router(peer)
        port = router.free_port(ports[0], [one for _, one in published_endpoints(folder)])
        return [f"/ip4/{router.public_host()}/tcp/{port}"]
    except NoMapping:
        return []


def free_port(wanted: int | None) -> int:
    """Return ``wanted``, or without it the first free TCP port from ``FIRST_PORT`` on.

    Raises:
        P2pfleetError: The port cannot be listened on.
    """
    problem = ""
    for port in [wanted] if wanted else range(FIRST_PORT, FIRST_PORT + _PORTS_TRIED):
        with socket.socket() as probe:
            allow_restart(probe)
            try:
                probe.bind(("", port))
            except OSError as error:
                problem = f"Cannot listen on port {port}: {error.strerror}."
            else:
                return port
    raise usage_error(problem, "Choose another one with --port.")
