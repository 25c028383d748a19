"""Read what the page shows: the project's description, and the node's public figures."""

import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.project.description.document import (
    KEYS_FILE,
    MAX_DOCUMENT_BYTES,
    PROJECT_FILE,
    Project,
    parse_project,
)
from p2pfleet.node.project.description.source import Source, source_of
from p2pfleet.ports.replies.public import PUBLIC, Progress, Tabs, Work
from p2pfleet.ui.public.archive import Archive, own_archive

log = logging.getLogger(__name__)

NODE_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True)
class Published:
    """A verified project, with the exact bytes of its ``project.json``."""

    project: Project
    document: bytes

    @property
    def files(self) -> dict[str, bytes]:
        """The page's documents by name."""
        names = (KEYS_FILE, PROJECT_FILE) if self.project.changes else (PROJECT_FILE,)
        return dict.fromkeys(names, self.document)


@dataclass(frozen=True)
class Figures:
    """What the node knows.

    Attributes:
        online: The volunteers that are connected to it.
        work: The totals; ``None`` unless it is the project's owner, a host or a publisher.
        visitors: ``None`` unless the node takes visitors.
    """

    online: int
    jobs: tuple[Progress, ...]
    work: Work | None
    visitors: Tabs | None = None
    disk_full: bool = False


def read_published(folder: Path, known: Published | None = None) -> Published:
    """Read and verify the project in ``folder``; return ``known`` if it has not changed.

    Raises:
        P2pfleetError: There is no project, or its file is damaged.
    """
    file = folder / PROJECT_FILE
    try:
        with file.open("rb") as stream:
            document = stream.read(MAX_DOCUMENT_BYTES + 1)
        if known is not None and known.document == document:
            return known
        return Published(parse_project(document), document)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise usage_error(
            f"There is no project in {folder}, so there is no page.",
            suggest("Create one with '{}', or give its folder with --data-dir.", "project new"),
        ) from error
    except (OSError, Malformed) as error:
        raise P2pfleetError(
            f"{file} cannot be used: {getattr(error, 'strerror', None) or error}.",
            "Check its permissions, or restore it from a backup or from a member's data folder.",
            ExitCode.DAMAGED,
        ) from error


def program_of(folder: Path) -> Source | Archive:
    """Return what the page of ``folder`` installs. Blocks; raises :class:`P2pfleetError`."""
    return source_of(folder) or own_archive()


def ask_node(folder: Path, project: Project) -> Figures | None:
    """Return the figures of the node in ``folder``, or ``None`` if it gives none. Blocks."""
    client = ControlClient(folder, NODE_TIMEOUT_S)
    publishers = [peer_text(one) for one in project.description.publishers]
    try:
        reply = PUBLIC.call_sync(client, publishers=publishers)
    except P2pfleetError as error:
        log.debug("the node gave no figures: %s", error)
        return None
    return Figures(**reply)
