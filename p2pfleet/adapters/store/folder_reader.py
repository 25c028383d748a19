"""Read the jobs and blobs of another data folder, whether or not its node is running."""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path

from p2pfleet.adapters.store.blob_files import blob_path
from p2pfleet.adapters.store.database import Database
from p2pfleet.adapters.store.pack_index import PACK_INDEX, PackIndex
from p2pfleet.adapters.store.schema import STORE
from p2pfleet.adapters.store.sqlite_store import SqliteStore
from p2pfleet.core.model.ids import Cid, cid_of


class FolderReader(ExitStack):
    """Opens each database at its first use. Keep it only briefly: a node may start meanwhile."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__()
        self.data_dir = data_dir

    @cached_property
    def store(self) -> SqliteStore:
        """The job database."""
        database = Database.for_reading(self.data_dir / "node.sqlite", STORE)
        return SqliteStore(self.enter_context(closing(database)))

    @cached_property
    def _blobs(self) -> PackIndex:
        database = Database.for_reading(self.data_dir / "packs" / "packs.sqlite", PACK_INDEX)
        return PackIndex(self.enter_context(closing(database)))

    def read(self, cid: Cid) -> tuple[bytes, Path, int]:
        """Return a blob, its file and its offset there.

        Raises:
            KeyError: It is unknown or damaged.
            OSError: Its file cannot be read.
        """
        place = self._blobs.places([cid], any_copy=True)[cid]
        path = blob_path(self.data_dir / "packs", place.blob)
        with path.open("rb") as file:
            file.seek(place.offset)
            data = file.read(place.length)
        if cid_of(data) != cid:
            raise KeyError(cid)
        return data, path, place.offset
