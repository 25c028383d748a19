"""Try what ``run`` does before a node is up, with the same code but without changing anything."""

import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from p2pfleet.adapters.store.data_folder import check_data_dir
from p2pfleet.adapters.store.database import check_database
from p2pfleet.adapters.store.identity import load_or_create_identity
from p2pfleet.adapters.store.machine_file import MachineFile
from p2pfleet.adapters.store.pack_index import PACK_INDEX
from p2pfleet.adapters.store.policy_state_file import PolicyStateFile
from p2pfleet.adapters.store.schema import STORE
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.doctor.installation import IDENTITY_FILE
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.node.app import own_admission
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.runtime.crypto.membership import check_signatures
from p2pfleet.system.files import try_writing

_FAMILIES = {"ip4": socket.AF_INET, "ip6": socket.AF_INET6}


async def obstacles(context: CheckContext) -> list[Finding]:
    """Return a problem for each thing that ``run`` would refuse, for a node that is not running."""
    folder, config = context.folder, context.config
    steps: list[Callable[[], object]] = [
        partial(_write, folder),
        partial(check_data_dir, folder),
        partial(check_database, folder / "node.sqlite", STORE),
        partial(check_database, folder / "packs" / "packs.sqlite", PACK_INDEX),
        PolicyStateFile(folder).load,
        MachineFile(folder).load,
    ]
    if config is not None:
        steps += [
            partial(check_signatures, config.network),
            partial(_identity, config),
            *([partial(own_admission, config)] if config.network.terms.closed else []),
            *(partial(_listen, address) for address in _required(config.listen)),
        ]
    tries: list[Callable[[], Awaitable[object]]] = [
        partial(trio.to_thread.run_sync, step) for step in steps
    ]
    if config is not None:
        tries.append(WorkFilter(config.work, folder, FairShare()).load)
    found = []
    for attempt in tries:
        try:
            await attempt()
        except P2pfleetError as error:
            found.append(Finding("start", "problem", error.message, error.suggestion))
    return found or [Finding("start", "ok", "the stored data is intact and the folder is writable")]


def _write(folder: Path) -> None:
    """Create a temporary file in the folder, or where the folder would be made."""
    with os_errors_explained(folder):
        there = next(one for one in (folder, *folder.parents) if one.exists())
        try_writing(there)


def _identity(config: NodeConfig) -> None:
    key = config.data_dir / IDENTITY_FILE
    if os.path.lexists(key):
        load_or_create_identity(key, config.network.terms)


def _required(addresses: tuple[str, ...]) -> tuple[str, ...]:
    """A node does without "every IPv6 address" if it has another one to listen on."""
    return tuple(one for one in addresses if not one.startswith("/ip6/::/")) or addresses


def _listen(address: str) -> None:
    _, kind, host, _, port = address.split("/")[:5]
    try:
        socket.create_server((host, int(port)), family=_FAMILIES[kind]).close()
    except OSError as error:
        reason = (error.strerror or str(error)).partition(" (while ")[0]
        raise P2pfleetError(
            f"cannot listen on {address}: {reason}.",
            "Stop the program that uses the port, or change listen in node.toml.",
        ) from error
