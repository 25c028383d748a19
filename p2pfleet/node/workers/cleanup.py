"""Delete ended jobs and unused models from the folders of a pool's stopped workers.

A worker that was cancelled or killed has not heard of its job's end, and its folder may never be
taken again. So each worker that exits passes on what it has heard.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from p2pfleet.adapters.store import lease
from p2pfleet.adapters.store.data_folder import FolderInUse, reserve_data_dir
from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core.effects import KEPT
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId
from p2pfleet.node.workers.pool import joined_folders, report_file, report_of, take_folder
from p2pfleet.ports.store import StoredJob
from p2pfleet.system.clocks import elapsed_ns

log = logging.getLogger(__name__)

_ENDED = ("completed", "cancelled", "expired", KEPT)


@contextmanager
def worker_folder(pool: Path, note: Callable[[str], None], grow: bool = True) -> Iterator[Path]:
    """Like :func:`take_folder`, and afterwards clean the folders of stopped workers.

    The own folder is released first, so that a starting worker still finds a free one.
    """
    with take_folder(pool, note, grow) as own:
        tokens, began_ns = {one: lease.token_of(one) for one in joined_folders(pool)}, elapsed_ns()
        yield own
        ended = {one.job: one for one in _jobs(own) if one.state in _ENDED}
    # A token that has kept its name for so long has expired.
    expired = tokens if elapsed_ns() - began_ns > lease.EXPIRY_S * 1e9 else {}
    for folder in joined_folders(pool):
        try:
            if folder != own and _is_due(folder, ended):
                with suppress(FolderInUse), reserve_data_dir(folder, expired.get(folder, "")):
                    _clean(folder, ended)
        except (OSError, P2pfleetError) as error:
            log.warning("the data of ended jobs may stay in %s: %s", folder, error)


def _jobs(folder: Path) -> list[StoredJob]:
    with suppress(P2pfleetError), FolderReader(folder) as reader:
        return reader.store.jobs()
    return []


def _open_jobs(folder: Path) -> set[JobId]:
    return {one.job for one in _jobs(folder) if one.state in ("active", KEPT)}


def _is_due(folder: Path, ended: dict[JobId, StoredJob]) -> bool:
    from p2pfleet.node.job_cleanup import RETAINED_S

    if not (folder / "node.sqlite").exists():
        return False
    if lease.token_of(folder) != lease.FREE:  # if it can be reserved, its worker was killed
        return True
    unused = time.time() - report_of(folder).at_ms / 1000 > RETAINED_S
    has_old_model = unused and any(folder.glob("packs/blobs/*/*/*"))
    return has_old_model or not _open_jobs(folder).isdisjoint(ended)


def _clean(folder: Path, ended: dict[JobId, StoredJob]) -> None:
    from p2pfleet.node.job_cleanup import delete_foreign_data

    delete_foreign_data(folder, ended)
    left = len(_open_jobs(folder))
    report_file(folder).save(msgspec.structs.replace(report_of(folder), state="", jobs=left))
