"""The data folders of a project's workers: ``workers/<project>/<number>`` in a shared home.

A folder belongs to no machine. A worker takes any that is free, so there are only as many
identities as there have been workers at one time (``protocol/reasons.md``).
"""

from __future__ import annotations

import itertools
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import read_toml, write_file
from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.core.model.energy import Order
from p2pfleet.core.model.network import NetworkFile, plain_name
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.node.data_dir import WORKER, WORKERS, make_folder, profile_text
from p2pfleet.system.lock_holder import holder_of, machine_name
from p2pfleet.system.processes import alive

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

REPORT_S: Final = 60.0
"""A running worker rewrites its report at least this often."""


class Report(msgspec.Struct, frozen=True):
    """What a worker last wrote about itself, for commands on other machines.

    Attributes:
        state: The sentence of ``status``; empty once the worker has stopped.
        jobs: The open jobs, whose data and results may be in the folder.
        priority: What a worker that cannot yield to other programs does instead.
    """

    peer: str = ""
    machine: str = ""
    state: str = ""
    membership: Literal["member", "waiting", "removed"] = "waiting"
    slots: int = 0
    executed: int = 0
    jobs: int = 0
    at_ms: int = 0
    priority: str = ""


def pool_for(home: Path, network: NetworkFile) -> Path:
    """Return the folder that holds the workers of ``network``. ``home`` may be that already."""
    name = f"{plain_name(network.parameters.name)}-{network.id.hex()[:16]}"
    if home.parts[-2:] == (WORKERS, name):
        return home
    return (home if home.name == WORKERS else home / WORKERS) / name


def pools_in(folder: Path) -> list[Path]:
    """Return the pools in use in a data folder, in its ``workers``, or the one that it is."""
    found = [folder] if folder.parent.name == WORKERS else []
    with suppress(OSError):
        found += sorted((folder if folder.name == WORKERS else folder / WORKERS).iterdir())
    return [one for one in found if os.path.exists(one / NODE_FILE) and joined_folders(one)]


def folders_in(pool: Path) -> list[Path]:
    """Return a pool's data folders by number."""
    with suppress(OSError):
        found = [one for one in pool.iterdir() if one.name.isdecimal()]
        return sorted(found, key=lambda one: int(one.name))
    return []


def joined_folders(pool: Path) -> list[Path]:
    """Return those that are set up, and have not left the project."""
    return [one for one in folders_in(pool) if (one / NETWORK_FILE).exists()]


def report_file(folder: Path) -> JsonFile[Report]:
    """Return the report of the worker in ``folder``."""
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / "worker.json", Report(), "Delete it.")


def report_of(folder: Path) -> Report:
    """Read a worker's report. An unreadable one is like none."""
    with suppress(P2pfleetError):
        return report_file(folder).load()
    return Report()


def order_file(pool: Path) -> JsonFile[Order | None]:
    """Return the last ``pause``, ``finish`` or ``resume`` for all workers of a pool."""
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(pool / "order.json", None, "Delete it.", Order)


@contextmanager
def take_folder(pool: Path, note: Callable[[str], None], grow: bool = True) -> Iterator[Path]:
    """Reserve a data folder of ``pool`` during the block, and give it the pool's settings.

    Args:
        pool: The pool, which is created if needed.
        note: Shows why this takes long.
        grow: Whether a folder that has not joined the project will do.

    Raises:
        P2pfleetError: The pool cannot be written, or without ``grow`` all folders are in use.
    """
    from p2pfleet.adapters.store.data_folder import FolderInUse, reserve_data_dir

    make_folder(pool)
    if not (pool / NODE_FILE).exists():
        _create_settings(pool)
    with ExitStack() as stack:
        for folder, expired in _candidates(pool, note, grow):
            with suppress(FolderInUse):
                stack.enter_context(reserve_data_dir(folder, expired))
                break
        else:
            raise P2pfleetError(
                f"all folders in {pool} are in use.",
                suggest("To add a worker: {}", "join INVITATION --agree --start --profile worker"),
            )
        write_file(folder / NODE_FILE, read_toml(pool / NODE_FILE)[0])
        yield folder


def _create_settings(pool: Path) -> None:
    fresh = pool / f".{secrets.token_hex(8)}.part"
    write_file(fresh, profile_text(pool, WORKER))
    try:
        # On NFS, a rename onto the file would make another machine's read of it fail.
        with os_errors_explained(pool), suppress(FileExistsError):
            (pool / NODE_FILE).hardlink_to(fresh)
    finally:
        fresh.unlink()


def _candidates(pool: Path, note: Callable[[str], None], grow: bool) -> Iterator[tuple[Path, str]]:
    """Yield the folders to try, each with the token of its lease if that has expired.

    Members come first, since any other folder spends a use of the invitation.
    """
    from p2pfleet.adapters.store.data_folder import watch_leases

    reports = {one: report_of(one) for one in (folders_in if grow else joined_folders)(pool)}
    here = machine_name()
    ranked = sorted(reports, key=lambda one: (not reports[one].jobs, reports[one].machine != here))
    for membership in ("member", "waiting", "removed"):
        some = [one for one in ranked if reports[one].membership == membership]
        yield from ((one, "") for one in some)
        yield from watch_leases(some, note)
    if grow:
        fresh = (pool / str(number) for number in itertools.count(1))
        yield from ((one, "") for one in fresh if one not in reports)


def is_running(folder: Path, report: Report) -> bool:
    """Whether a worker has reported lately, and is not known to have ended."""
    holder = holder_of(folder)
    if holder.pid and not holder.elsewhere and not alive(holder.pid):
        from p2pfleet.adapters.control.client import ControlClient

        return ControlClient(folder).alive()  # it may be in a container with its own process ids
    return bool(report.state) and time.time() - report.at_ms / 1000 < 3 * REPORT_S
