"""The folders of the projects that a machine helps, their shares, and leaving one.

The first project lives in the data folder (``home``) itself, and each further one in
``projects/<name>-<id>``. All take their limits from the home's ``node.toml``. The identity and the
records of a project that was left are kept in ``left/<name>-<id>``, for a later ``join``.
"""

from __future__ import annotations

import os
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.choice import SHARE_MAX, Weight
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import DEFAULT_NETWORK, is_on, join_network, make_folder, network_folder
from p2pfleet.node.project import transitions

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

PROJECTS: Final = "projects"
LEFT: Final = "left"
PROJECTS_MAX: Final = 8
RESTART_S: Final = 60
LEAVING: Final = "leaving"
"""Marks a project's folder from ``leave`` until its node has stopped and its files are moved."""
MOVING: Final = "moving.json"
PROJECT_FILES: Final = (
    "identity.next", "published.json", "blocks.json", "hosts.json", "exported",
    "notified.json", "required.json", "overdue.json",
    "admission", "bans.json", "invitations.json", "machines.json", "names.json", "node.sqlite",
    "node.sqlite-shm", "node.sqlite-wal", "packs", "pin.json", "project.json", "recording",
    "ban-history", "bans-adopted.json", "cutoffs.json",
    "figures.sqlite", "figures.sqlite-shm", "figures.sqlite-wal", "name-told.json",
    "owner-bans.json", "project-bans.json", "public-jobs", "share.json", "submitted", "turns.json",
    "work.json", "trust.json", "invited_pages.json", "worker-names.json", "own-workers.json",
    "jobs.key", "identity.made", "identity.key", NETWORK_FILE,
)  # fmt: skip
"""What belongs to a project and not to the machine, in the order in which it is moved."""
_IMPORTED: Final = {
    "VERSION", "lock", "identity.key", "identity.made", NETWORK_FILE, "admission", "machines.json",
}  # fmt: skip


def project_folders(home: Path) -> list[Path]:
    """Return the folder of each project, ``home`` first. It is empty without a network."""
    return [one for one in _bound(home) if not (one / LEAVING).exists()]


def project_configs(config: NodeConfig) -> list[NodeConfig]:
    """Return a configuration for each project of ``config``'s data folder, its own first.

    The projects have equal parts of the disk quota. A further project's node only volunteers.
    """
    further = [one for one in project_folders(config.data_dir) if one != config.data_dir]
    parts = 1 + len(further)
    first = replace(config, disk_mb=config.disk_mb // parts, custody_mb=config.custody_mb // parts)
    found = [first]
    for folder in further:
        network = load_network(folder / NETWORK_FILE)
        # The configured ports belong to the first project.
        listen = dict.fromkeys(re.sub(r"/tcp/\d+", "/tcp/0", one) for one in config.listen)
        found.append(
            replace(
                first,
                data_dir=folder,
                network=network,
                bootstrap=network.bootstrap,
                listen=tuple(listen),
                announce=(),
                bulk_port=0,
                upnp=False if network.parameters.closed else config.upnp,
                visitors=False,
                roles=("volunteer",) if config.slots else ("publisher",),
            )
        )
    return found


def home_of(folder: Path) -> Path:
    """Return the data folder that a project's folder belongs to."""
    further = folder.parent.name == PROJECTS and (folder.parent.parent / NETWORK_FILE).exists()
    return folder.parent.parent if further else folder


def has_project(home: Path) -> bool:
    """Whether ``home`` is on any network but that of a plain ``init``, which has no address."""
    return any(load_network(one / NETWORK_FILE) != DEFAULT_NETWORK for one in project_folders(home))


def place_for(home: Path, network: NetworkFile) -> Path:
    """Return the folder in which ``network`` is, or would be after :func:`make_place`."""
    found = next((one for one in _bound(home) if is_on(one, network)), None)
    if found is None and (home / NETWORK_FILE).exists() and not _is_placeholder(home):
        return home / PROJECTS / _folder_name(network)
    return found or home


def make_place(home: Path, network: NetworkFile) -> Path:
    """Bind a folder to ``network`` and return it.

    It gets the identity that ``leave`` kept, or else one that was imported and not used yet.

    Raises:
        P2pfleetError: There are too many projects, or the files cannot be written.
    """
    if _unfinished(home):
        _rearrange(home)
    folder = place_for(home, network)
    if not is_on(folder, network):
        if len(project_folders(home)) >= PROJECTS_MAX:
            raise usage_error(
                f"a machine can help at most {PROJECTS_MAX} projects.",
                suggest("Leave one first: {}", "leave NAME"),
            )
        if folder == home and (home / NETWORK_FILE).exists():
            leave(home, home)
        kept = left_folder(home, network)
        if (kept / NETWORK_FILE).exists():
            _move(home, kept, folder)
        elif (imported := separate_folder(home, network)) and _is_unused(imported):
            _move(home, imported, folder)
    join_network(folder, network)
    return folder


def left_folder(home: Path, network: NetworkFile) -> Path:
    """Return where ``leave`` keeps the identity and the records of a project."""
    return home / LEFT / _folder_name(network)


def separate_folder(home: Path, network: NetworkFile) -> Path | None:
    """Return the folder of ``--network`` and ``identity import``, if it has an identity."""
    folder = network_folder(home, network)
    return folder if (folder / "identity.key").exists() and is_on(folder, network) else None


def _is_unused(folder: Path) -> bool:
    return {one.name for one in folder.iterdir()} <= _IMPORTED


def name_and_link(folder: Path, network: NetworkFile) -> tuple[str, str | None]:
    """Return a project's name and link; without a readable description, its network's name."""
    from p2pfleet.node.project.description import read_project

    with suppress(P2pfleetError):
        if (project := read_project(folder)) is not None:
            return project.description.name, project.link
    return network.parameters.name, None


def share_of(folder: Path) -> int:
    """Return a project's weight in the division of the cores."""
    return _share_file(folder).load()


def set_share(folder: Path, share: int) -> None:
    """Save a project's weight. Raises :class:`P2pfleetError`."""
    if not 1 <= share <= SHARE_MAX:
        raise usage_error(f"{share} is not a share.", f"Use a whole number from 1 to {SHARE_MAX}.")
    _share_file(folder).save(share)


def apply_projects(home: Path, certain: bool = False) -> bool:
    """Make the running node adopt the projects that ``home`` has now; ``False`` if none runs.

    With ``certain``, a node that is starting is waited for, since it has read the earlier settings.
    """
    return transitions.with_or_without_node(
        home, lambda node: bool(node.call("restart")), lambda: False, certain=certain
    )


def reload_network(folder: Path) -> bool:
    """Give the project's running node its description; return whether there is such a node."""
    return transitions.tell_node(folder, "reload_network")


def leave(home: Path, folder: Path) -> bool:
    """Leave the project in ``folder``, and return whether a node was running.

    That node hands its units back, and goes on with the other projects if there are any.

    Raises:
        P2pfleetError: The node does not stop, or the files cannot be moved.
    """
    with os_errors_explained(folder):
        replace_file(folder / LEAVING, b"")
    return _rearrange(home)


def finish_leaving(home: Path) -> None:
    """Move the files of the projects marked by :func:`leave`. No node may run in ``home``.

    Every step can be repeated after a crash.
    """
    from p2pfleet.adapters.store import lock_data_dir

    if not _unfinished(home):
        return
    with lock_data_dir(home), os_errors_explained(home):
        if (home / MOVING).exists():
            _move(home, *(home / one for one in _journal(home).load()))
        for folder in _bound(home):
            if (folder / LEAVING).exists():
                if not any((folder / "submitted").glob("*")):  # it holds only other people's data
                    shutil.rmtree(folder / "packs", ignore_errors=True)
                if (folder / "node.sqlite").exists():
                    from p2pfleet.node.job_cleanup import delete_foreign_data

                    with suppress(P2pfleetError):  # a damaged database must not prevent leaving
                        delete_foreign_data(folder)
                for name in ("pin.json", "trust.json"):
                    (folder / name).unlink(missing_ok=True)
                kept = left_folder(home, load_network(folder / NETWORK_FILE))
                if kept.exists():
                    kept.rename(f"{kept}-{time.time_ns()}")
                _move(home, folder, kept)
        (home / LEAVING).unlink(missing_ok=True)
        if not (home / NETWORK_FILE).exists() and (others := _bound(home)):
            _move(home, others[0], home)


def _rearrange(home: Path) -> bool:
    """Finish leaving, through the running node if there is one. Return whether there is."""
    from p2pfleet.adapters.control.client import RESTART

    running = apply_projects(home)
    deadline = time.monotonic() + RESTART_S
    while running and _unfinished(home):
        if time.monotonic() > deadline:
            raise usage_error(f"the node in {home} did not restart in {RESTART_S} s.", RESTART)
        time.sleep(0.1)
    if _unfinished(home):
        transitions.wait_for_folder(home)
    finish_leaving(home)
    return running


def _unfinished(home: Path) -> bool:
    folders = _bound(home)
    marks = [home / MOVING, *(one / LEAVING for one in (home, *folders))]
    return any(mark.exists() for mark in marks) or (bool(folders) and folders[0] != home)


def _move(home: Path, source: Path, target: Path) -> None:
    """Move a project's files, and note that in a journal until all have arrived."""
    make_folder(target)
    _journal(home).save([one.relative_to(home).as_posix() for one in (source, target)])
    with os_errors_explained(source):
        for name in PROJECT_FILES:
            if os.path.lexists(source / name):
                (source / name).replace(target / name)
        if source == home:
            (home / LEAVING).unlink(missing_ok=True)
        else:
            shutil.rmtree(source, ignore_errors=True)
        (home / MOVING).unlink()


def _bound(home: Path) -> list[Path]:
    further = sorted(file.parent for file in (home / PROJECTS).glob(f"*/{NETWORK_FILE}"))
    return [home, *further] if (home / NETWORK_FILE).exists() else further


def _is_placeholder(home: Path) -> bool:
    """Whether ``home`` is on the network of a plain ``init``, and has never had a job there."""
    unused = not any(one.is_file() for one in (home / "packs/blobs").rglob("*"))
    return load_network(home / NETWORK_FILE) == DEFAULT_NETWORK and unused


def _folder_name(network: NetworkFile) -> str:
    return f"{network.parameters.name}-{network.id.hex()[:16]}"


def _share_file(folder: Path) -> JsonFile[int]:
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / "share.json", 1, "Delete it; the project's share becomes 1.", Weight)


def _journal(home: Path) -> JsonFile[list[str]]:
    from p2pfleet.adapters.store import JsonFile

    advice = f"Delete it, and compare the data folder with its subfolders {LEFT} and {PROJECTS}."
    return JsonFile(home / MOVING, [], advice, list[str])
