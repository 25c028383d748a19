"""Access the jobs stored in a data folder without starting a node or using the network."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from p2pfleet.core.errors import ExitCode, P2pfleetError

if TYPE_CHECKING:
    from p2pfleet.adapters.store import FilePacks, SqliteStore
    from p2pfleet.config.node_file import NodeConfig
    from p2pfleet.core.model.ids import JobId

STORE_FILE = "node.sqlite"


@contextmanager
def open_storage(config: NodeConfig) -> Iterator[tuple[SqliteStore, FilePacks]]:
    """Lock the data folder and open its database and blobs."""
    from p2pfleet.adapters.store import FilePacks, SqliteStore, lock_data_dir

    with (
        lock_data_dir(config.data_dir) as folder,
        closing(SqliteStore.open(folder / STORE_FILE)) as store,
        closing(FilePacks(folder / "packs", config.disk_mb * 2**20)) as packs,
    ):
        yield store, packs


def find_stored_job(store: SqliteStore, text: str, advice: str) -> JobId:
    """Return the job whose id starts with ``text``. Raises :class:`P2pfleetError` otherwise."""
    found = store.find_jobs(text)
    if len(found) != 1:
        problem = "is ambiguous" if found else "is not known"
        raise P2pfleetError(f"The job {text!r} {problem} in this folder.", advice, ExitCode.USAGE)
    return found[0]
