"""Order the identities of a testnet, so that its nodes discover each other the same way each time.

The nodes start together and learn of each other from the DHT at about the same time. Of two such
nodes the one with the smaller id dials, and the other sees only an inbound connection. With ids in
descending order, each node dials those before it, and the last one finds them all in the DHT.
"""

import os
import secrets
from collections.abc import Iterable
from pathlib import Path


def create_descending_identities(folders: Iterable[Path]) -> None:
    """Create an identity in each folder that has none; later folders get smaller ids."""
    from p2pfleet.adapters.store.identity import SEED_BYTES, peer_of, put_identity

    files = (folder / "identity.key" for folder in folders)
    missing = [file for file in files if not os.path.lexists(file)]
    seeds = sorted((secrets.token_bytes(SEED_BYTES) for _ in missing), key=peer_of, reverse=True)
    for file, seed in zip(missing, seeds, strict=True):
        put_identity(file, seed)
