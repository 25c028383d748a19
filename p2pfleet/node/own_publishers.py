"""Publishers of results that this user saved, remembered so that ``verify`` trusts them.

``Client.local`` and ``demo`` publish with a temporary identity, which ``verify`` cannot find later.
Each publisher is one empty file in the default data folder, named after its peer id.
"""

import logging
from pathlib import Path

from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.data_dir import make_folder

OWN_PUBLISHERS = "own-publishers"

log = logging.getLogger(__name__)


def remember_publisher(peer: str) -> None:
    """Record the peer id of an own node. A failure is logged: the results are valid without it."""
    folder = default_data_dir() / OWN_PUBLISHERS
    try:
        make_folder(folder)
        (folder / peer).touch()
    except OSError, P2pfleetError:
        log.warning(
            "%s cannot be written. Check these results with: p2pfleet verify --publisher %s",
            folder,
            peer,
        )


def is_remembered(data_dir: Path, peer: PeerId) -> bool:
    """Return whether :func:`remember_publisher` recorded ``peer`` in ``data_dir``."""
    return (data_dir / OWN_PUBLISHERS / peer_text(peer)).is_file()
