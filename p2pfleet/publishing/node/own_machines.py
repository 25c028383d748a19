"""Tell a publisher's core which keys are its own machines (``protocol/reputation.md``)."""

from pathlib import Path
from typing import Final

from p2pfleet.adapters.store import JsonFile
from p2pfleet.adapters.store.identity import load_identity, peer_of
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import OwnMachinesKnown
from p2pfleet.core.model.ids import PeerId, PeerIdField

GPU_FOLDER: Final = "gpu"
"""The data folder of the GPU's volunteer, inside the publisher's."""


def workers_file(data_dir: Path) -> JsonFile[frozenset[PeerId]]:
    """Return the file with the ids of the owner's workers, and the keys of their invitations."""
    advice = "Delete it, and name the workers again with 'p2pfleet network members workers'."
    return JsonFile(data_dir / "own-workers.json", frozenset(), advice, frozenset[PeerIdField])


def own_machines(data_dir: Path) -> OwnMachinesKnown:
    """Return the event. Blocks; raises :class:`P2pfleetError` for a damaged list of workers."""
    workers = tuple(sorted(workers_file(data_dir).load()))
    try:
        gpu = peer_of(load_identity(data_dir / GPU_FOLDER / "identity.key"))
    except P2pfleetError:  # `generate --gpu` makes a missing key, and reports a damaged one
        gpu = None
    return OwnMachinesKnown(gpu, workers)
