"""Set up the data folder of a project's host."""

import shutil
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from p2pfleet.config.addresses import on_loopback
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.page import DEFAULT_PAGE_PORT
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import Host
from p2pfleet.node.data_dir import join_network, remembered_network, set_up
from p2pfleet.node.project.description import Project, keep_project, read_project
from p2pfleet.node.project.owner.host_texts import NEW_KEY, HostKey, Token
from p2pfleet.node.project.owner.hosts import entries_of
from p2pfleet.system.files import give_to_owner_of

HTTPS_PORT = 443


def host_config(folder: Path) -> NodeConfig | None:
    """Return the configuration of a host's folder; ``None`` if it is not set up yet.

    Raises:
        P2pfleetError: It is another kind of node's folder.
    """
    if not (folder / NODE_FILE).exists():
        return None
    config = load_config(None, data_dir=folder)
    if config.page.url is None:
        raise usage_error(
            f"{folder} is the data folder of a node that is not a host.",
            "Run this command on the server. If this is the server, choose another --data-dir.",
        )
    return config


def host_peer(folder: Path) -> PeerId | None:
    """Return the identity with which the node of ``folder`` will next start."""
    from p2pfleet.adapters.store.identity import load_identity, peer_of
    from p2pfleet.node.renewal import IDENTITY_FILE, NEXT_FILE

    files = (folder / NEXT_FILE, folder / IDENTITY_FILE)
    return next((peer_of(load_identity(one)) for one in files if one.exists()), None)


def listed_host(folder: Path, token: Token) -> tuple[Project, Host]:
    """Return the newer of the token's and the folder's project, and this host in it.

    Raises:
        P2pfleetError: The folder has another project, or the project does not list the host.
    """
    project, network = token.project, remembered_network(folder)
    if network is not None and network.parameters != project.parameters:
        raise usage_error(
            f"{folder} belongs to another project.",
            "Choose another --data-dir, or stop that node and delete its folder.",
        )
    if known := read_project(folder):
        project = known.updated(project)
    host = next((one for one in project.hosts if one.peer == token.peer), None)
    if host is None:
        raise usage_error(
            f"The owner of {project.description.name!r} has removed or replaced the host "
            f"{peer_text(token.peer)}.",
            f"Use the latest command that was printed, or {NEW_KEY}.",
        )
    return project, host


def place_settings(project: Project, host: Host) -> dict[str, Any]:
    """Return the keys of ``node.toml`` that put the node where the description says it is."""
    addresses = entries_of(project.network.bootstrap, [host])
    if not addresses:
        raise usage_error(
            f"The description has no address for the host at {host.page}.",
            f"To list it again, {NEW_KEY}.",
        )
    address = addresses[0].rpartition("/p2p/")[0]
    port = int(address.rpartition("/")[2])
    everywhere = [f"/ip4/0.0.0.0/tcp/{port}", f"/ip6/::/tcp/{port}"]
    return {
        "listen": [address] if on_loopback(address) else everywhere,
        "announce": [address],
        "bulk_port": port + 1,
        "page_url": host.page,
    }


def page_settings(host: Host, directory: str | None) -> dict[str, Any]:
    """Return the keys for HTTPS with a certificate from ``directory``, or else for a proxy."""
    if directory:
        return {"page_port": HTTPS_PORT, "page_listen": "::", "page_acme": directory}
    url = urlsplit(host.page)
    # A plain URL on loopback needs no proxy.
    port = url.port if url.scheme == "http" and url.hostname == "127.0.0.1" else None
    return {"page_port": port or DEFAULT_PAGE_PORT, "page_listen": "127.0.0.1", "page_acme": ""}


def disk_quota_mb(folder: Path) -> int:
    """Return three quarters of the free disk where ``folder`` is or will be."""
    nearest = next(one for one in (folder, *folder.parents) if one.exists())
    return max(64, shutil.disk_usage(nearest).free * 3 // 4 // 2**20)


def write_host(
    folder: Path, project: Project, host: Host, key: HostKey | None, settings: dict[str, Any]
) -> None:
    """Create or update a host's folder. Every step can be repeated.

    A ``key`` that replaces another takes effect when the node next starts.
    """
    from p2pfleet.adapters.store.identity import put_identity
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.renewal import IDENTITY_FILE, NEXT_FILE

    network = remembered_network(folder) or replace(project.network, bootstrap=())
    try:
        if key is not None:
            if (folder / NETWORK_FILE).exists():
                keep_project(folder, project, host.peer)  # whose key signed the pages
                network = remembered_network(folder) or network
            network = replace(network, swarm_key=key.swarm_key, pages=key.pages)
            join_network(folder, network)
            taken = (folder / IDENTITY_FILE).exists()
            put_identity(folder / (NEXT_FILE if taken else IDENTITY_FILE), key.seed)
        keep_project(folder, project, host.peer)
        if (folder / NODE_FILE).exists():
            set_keys(folder, settings)
        else:
            set_up(folder, "host", network, settings)
    finally:
        hand_over(folder)


def hand_over(folder: Path) -> None:
    """Give the files that root has written to the account of the service."""
    for path in (*_inside(folder, "*"), *_inside(folder, "acme/*/*")):
        give_to_owner_of(path, folder)


def _inside(folder: Path, pattern: str) -> list[Path]:
    """Return the matches that no link leads to. The service's account may have made links."""
    return [one for one in folder.resolve().glob(pattern) if one == one.resolve()]
