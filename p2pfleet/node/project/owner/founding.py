"""Create a project: its keys, its data folder and its first description."""

import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pfleet.adapters.store.identity import put_identity
from p2pfleet.config.editing import set_keys
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import with_recovery
from p2pfleet.node.data_dir import set_up
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, sign_project
from p2pfleet.node.project.owner import description, hosting
from p2pfleet.node.project.owner.entry_points import own_addresses
from p2pfleet.node.project.owner.new_host import NewHost, admit
from p2pfleet.node.project.owner.new_network import new_network
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.owner.recovery_file import Recovery, write_recovery
from p2pfleet.runtime.crypto.signing import Signer


class Founding:
    """A project whose keys are drawn, which takes a while for an open one. Nothing is written yet.

    The network's name contains the recovery key's fingerprint, so the link names that key too.
    """

    def __init__(self, fields: dict[str, Any], closed: bool) -> None:
        self._fields = fields
        self._recovery_seed = secrets.token_bytes(32)
        name = description.network_name(fields["name"])
        name = with_recovery(name, Signer(self._recovery_seed).peer)
        self._seed, parameters = description.owner_key(name, closed)
        self.network = new_network(parameters)

    def save_recovery_key(self, folder: Path, place: Path | None) -> Path:
        """Write the recovery key to ``place`` or beside ``folder``, before anything else."""
        recovery = Recovery(self._recovery_seed, self.network, (), self._fields)
        return write_recovery(recovery, place, folder)

    def set_up(self, folder: Path, profile: str, settings: dict[str, Any]) -> None:
        """Make ``folder`` the owner's data folder."""
        folders.make_place(folder, self.network)
        put_identity(folder / "identity.key", self._seed)
        if not (folder / NODE_FILE).exists():
            set_up(folder, profile, self.network)
        set_keys(folder, settings)

    def sign(self, folder: Path, others: Sequence[PeerId], host: NewHost | None) -> Project:
        """Save the first description. Volunteers reach it at ``host``, or at this machine."""
        signer, parameters = folder_key(folder), self.network.parameters
        fields = self._fields | {"publishers": description.counted({signer.peer, *others})}
        if host:
            fields |= {"page": host.server.page, "addresses": host.entries}
            admit(folder, folder, host, ())
        else:
            found = own_addresses(folder, self.network, peer_text(signer.peer))
            fields.setdefault("page", hosting.own_page(folder))
            fields["addresses"] = hosting.listed(found, parameters.closed)
        return sign_project(folder, parameters, signer, time.time_ns() // 10**6, **fields)
