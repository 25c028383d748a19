"""Tell a publisher's core which key is that of its own GPU (``protocol/native-gpu.md``)."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from p2pfleet.adapters.store.identity import load_identity, peer_of
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import OwnGpuKnown

GPU_FOLDER: Final = "gpu"
"""The data folder of the GPU's volunteer, inside the publisher's."""


def own_gpu(data_dir: Path) -> list[OwnGpuKnown]:
    """Return the event, if a command has made the key. Blocks."""
    try:
        return [OwnGpuKnown(peer_of(load_identity(data_dir / GPU_FOLDER / "identity.key")))]
    except P2pfleetError:  # `generate --gpu` makes a missing key, and reports a damaged one
        return []
