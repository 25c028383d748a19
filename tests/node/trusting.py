"""A project on loopback, for the tests of trust."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pfleet.adapters.store import load_or_create_identity
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import join_network, make_folder
from p2pfleet.node.project.description import Project, sign_project
from p2pfleet.runtime.crypto.signing import Signer


def key_in(folder: Path) -> Signer:
    make_folder(folder)
    return Signer(load_or_create_identity(folder / "identity.key"))


class Owner:
    """The folder of a project's owner, which is also its first publisher."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.signer = folder, key_in(folder)
        self.peer = self.signer.peer
        self.network = NetworkFile(
            NetworkParameters("testnet-birds", testnet=True, owner=self.peer)
        )
        join_network(folder, self.network)
        self.project = self.lists(self.peer, name="Birds", page="http://127.0.0.1:9")

    def lists(self, *publishers: PeerId, **fields: Any) -> Project:
        fields["publishers"] = tuple(sorted(publishers))
        return sign_project(self.folder, self.network.parameters, self.signer, 1, **fields)
