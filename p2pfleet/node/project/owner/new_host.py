"""A host whose key the owner has just made, and its admission to the project."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import HOST_NAME, Host
from p2pfleet.node.project.owner import hosts
from p2pfleet.node.project.owner.members import add_members, remove_members


@dataclass(frozen=True)
class NewHost:
    """A host whose key has just been made. Nothing stores the ``seed``."""

    server: hosts.Server
    seed: bytes
    peer: PeerId

    @property
    def entries(self) -> tuple[str, str]:
        return self.server.entries(self.peer)


def admit(folder: Path, key_folder: Path, new: NewHost | None, gone: Sequence[Host]) -> None:
    """Record a change of hosts, and apply it to the members of a closed project."""
    file = folder / NETWORK_FILE
    hosts.record_hosts(folder, () if new is None else new.entries, gone)
    if load_network(file).parameters.closed:
        if new is not None:
            name = (HOST_NAME + hosts.name_of(new.server.page))[:40]
            add_members(file, key_folder, [peer_text(new.peer)], name)
        if gone:
            remove_members(file, key_folder, [peer_text(one.peer) for one in gone])
