"""List the folders that ``uninstall`` may delete, and what in them cannot be replaced."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from p2pfleet.adapters.store.identity import load_identity, peer_of
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.installation.layout import Installation
from p2pfleet.node.project.folders import PROJECT_FILES
from p2pfleet.service.systemd_unit import STATE_FOLDER
from p2pfleet.system import files
from p2pfleet.system.lock_holder import holder_of
from p2pfleet.upgrade import running

KEY: Final = "a project's key"
RESULTS: Final = "a publisher's jobs or results"
_OURS: Final = re.compile(
    "|".join(map(re.escape, PROJECT_FILES))
    + r"|VERSION|lock|lease|control\.sock|node\.toml|p2pfleet\.zip|before-upgrade|identity-.*"
    r"|projects|left|networks|workers|acme|browser|heard|client|own-publishers|row-keys\.sqlite.*"
    r"|(agreement|dashboard|devices|energy|line|source|timeline|traffic)\.json"
    r"|(client|dashboard|node)\.log.*|home-assistant-device|.*\.recovery-key"
)


@dataclass
class Folder:
    """A data folder or a cache. ``protected`` says why ``--delete-data`` spares it."""

    folder: Path
    bytes: int = 0
    protected: list[str] = field(default_factory=list)
    deleted: bool = False

    @property
    def may_ask(self) -> bool:
        """Whether everything in it is this installation's, so that the user may have it deleted."""
        return set(self.protected) <= {KEY, RESULTS}


def data_folders(ours: Installation) -> list[Folder]:
    """Return this user's data folder and cache, and those of the service and running nodes."""
    nodes = running.nodes(ours)
    standard = {_real(one) for one in (files.data_folder(), files.cache_folder(), STATE_FOLDER)}
    named = {default_data_dir(), files.cache_folder(), *running.services(ours), *nodes}
    paths = {_real(one) for one in named if os.path.isdir(one)}
    found = []
    for path in sorted(one for one in paths if not paths.intersection(one.parents)):
        # The user chose this folder, and may keep other things in it.
        other = "" if path in standard else _foreign_entry(path)
        if other:
            found.append(Folder(path, protected=[f"other files, such as {other}"]))
        else:
            found.append(_surveyed(path, {ping["pid"] for ping in nodes.values()}))
    return found


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _foreign_entry(folder: Path) -> str:
    with suppress(OSError):
        return min((one for one in os.listdir(folder) if not _OURS.fullmatch(one)), default="")
    return ""


def _surveyed(path: Path, own_pids: set[int]) -> Folder:
    size, reasons = 0, set()
    for place, _, names in os.walk(
        path, onerror=lambda _: reasons.add("files that you cannot read")
    ):
        folder = Path(place)
        for name in names:
            with suppress(OSError):
                size += (folder / name).lstat().st_size
        if any(one.endswith(".recovery-key") for one in names) or _has_key(folder, names):
            reasons.add(KEY)
        if folder.name == "submitted" and names:
            reasons.add(RESULTS)
        pid = running.ask(folder, "ping").get("pid") if "control.sock" in names else None
        if (pid and pid not in own_pids) or ("lock" in names and holder_of(folder).elsewhere):
            reasons.add("a node of another installation or machine")
    return Folder(path, size, sorted(reasons))


def _has_key(folder: Path, names: Sequence[str]) -> bool:
    if "identity.next" in names:
        return True
    if "identity.key" not in names:
        return False
    try:
        return load_network(folder / NETWORK_FILE).owner == peer_of(
            load_identity(folder / "identity.key")
        )
    except P2pfleetError:
        return True  # it may be one
