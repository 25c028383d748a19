"""Sign and record invitations to a closed network."""

import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from p2pfleet.config.network_file import MAX_BOOTSTRAP
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.owner.entry_points import own_addresses
from p2pfleet.node.project.owner.members import name_workers
from p2pfleet.node.project.owner.records import Issued, folder_key, issued_file
from p2pfleet.ports.network import PageRoute

MAX_HOURS: Final = 720
MAX_USES: Final = 256
_ISSUED_KEPT: Final = 2048


def issue_invitation(
    network: NetworkFile, folder: Path, name: str, hours: float, uses: int, workers: bool = False
) -> dict[str, Any]:
    """Sign an invitation with the key in ``folder``, record it there, and return its document.

    The machines that use an invitation for ``workers`` are the owner's own.

    Raises:
        P2pfleetError: The key is not the owner's, the network is open, or the name is invalid.
    """
    from p2pfleet.node.project.description import read_project
    from p2pfleet.node.project.description.page_routes import page_routes
    from p2pfleet.runtime.crypto.membership import check_owner, write_invitation

    signer = folder_key(folder, existing=True)
    check_owner(network, signer)
    own = own_addresses(folder, network, peer_text(signer.peer))
    addresses = tuple(dict.fromkeys((*network.bootstrap, *own)))[:MAX_BOOTSTRAP]
    project = read_project(folder)
    routes: Sequence[PageRoute] = ()
    if project and project.network.id == network.id:
        routes = page_routes(folder, project, None)
        network = msgspec.structs.replace(network, members_key=signer.members_key())
    body, text = write_invitation(
        msgspec.structs.replace(network, bootstrap=addresses),
        signer,
        secrets.token_bytes(32),
        name=name,
        uses=uses,
        life_ms=round(hours * 3_600_000),
        now_ms=time.time_ns() // 10**6,
        web_pages=tuple((one.peer, one.url) for one in routes),
    )
    record = issued_file(folder)
    issued = Issued(network.id.hex(), peer_text(body.key), name, uses, body.expires_ms)
    record.save((*record.load(), issued)[-_ISSUED_KEPT:])
    if workers:
        name_workers(network, folder, [issued.key])
    return {
        "invitation": text,
        "key": issued.key,
        "name": name,
        "uses": uses,
        "workers": workers,
        "expires_ms": body.expires_ms,
        "addresses": list(addresses),
        "pages": [one.url for one in routes],
    }


def address_warning(addresses: Sequence[str], folder: Path) -> str | None:
    """Return why machines elsewhere cannot use an invitation with ``addresses``, if they cannot."""
    from p2pfleet.adapters.network.addresses import at_home

    if not addresses:
        return (
            "The invitation holds no address, so the new machine finds members only on its own "
            f"LAN. Start this machine's node on the network (p2pfleet run{folder_option(folder)}) "
            "and invite again, or join with --bootstrap."
        )
    if all(at_home(one) or one.startswith("/ip6/") for one in addresses):
        return (
            "It has no public IPv4 address. For machines outside this LAN, set 'upnp = true' in "
            f"{folder / NODE_FILE}, or forward the port and set 'announce'. Then invite again."
        )
    return None
