"""Read the jobs and blobs of another data folder, whether or not its node is running."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path

from p2pfleet.adapters.store.blob_files import blob_path
from p2pfleet.adapters.store.database import Database, DatabaseKind
from p2pfleet.adapters.store.pack_index import PACK_INDEX, PackIndex
from p2pfleet.adapters.store.schema import STORE
from p2pfleet.adapters.store.sqlite_store import SqliteStore
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.durable_file import os_errors_explained


class FolderReader(ExitStack):
    """Opens each database at its first use. Keep it only briefly: a node may start meanwhile."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__()
        self.data_dir = data_dir

    @cached_property
    def store(self) -> SqliteStore:
        """The job database."""
        database = self._open(self.data_dir / "node.sqlite", STORE)
        return SqliteStore(self.enter_context(closing(database)))

    @cached_property
    def _blobs(self) -> PackIndex:
        database = self._open(self.data_dir / "packs" / "packs.sqlite", PACK_INDEX)
        return PackIndex(self.enter_context(closing(database)))

    def read(self, cid: Cid) -> tuple[bytes, Path, int]:
        """Return a blob, its file and its offset there.

        Raises:
            KeyError: It is unknown or damaged.
            OSError: Its file cannot be read.
        """
        place = self.locate(cid)
        if place is None or cid_of(data := _span(*place)) != cid:
            raise KeyError(cid)
        return data, place[0], place[1]

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        """Return the file, offset and length that the index has for a blob."""
        place = self._blobs.places([cid], any_copy=True).get(cid)
        return place and (blob_path(self.data_dir / "packs", place.blob), *place[1:3])

    def _open(self, path: Path, kind: DatabaseKind) -> Database:
        return Database.for_reading(path, kind)


class FolderCopy(FolderReader):
    """Reads copies of the databases, from any thread and for any time. They are migrated if old."""

    def _open(self, path: Path, kind: DatabaseKind) -> Database:
        copy = Path(self.enter_context(tempfile.TemporaryDirectory()), path.name)
        with os_errors_explained(path), closing(Database.for_reading(path, kind)) as original:
            original.copy_to(copy)
        return Database.open(copy, kind)


class StoredBlobs:
    """The part of ``Packs`` that reads, for the blobs of a ``folder``."""

    def __init__(self, folder: FolderReader) -> None:
        self._folder = folder
        self._has_index = (folder.data_dir / "packs" / "packs.sqlite").exists()

    def read(self, cid: Cid) -> bytes:
        """Return a blob. Raises ``KeyError`` if it is gone or damaged."""
        try:
            if self.locate(cid) is None:
                raise KeyError(cid)
            return self._folder.read(cid)[0]
        except OSError as error:
            raise KeyError(cid) from error

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        """See ``BlobReader``."""
        place = self._folder.locate(cid) if self._has_index else None
        return place if place and place[0].exists() else None

    def ranges(self, wanted: Sequence[tuple[Cid, int, int]]) -> Iterator[bytes | None]:
        """See ``BlobReader``."""
        for cid, offset, length in wanted:
            place = self.locate(cid)
            yield place and _span(place[0], place[1] + offset, min(length, place[2] - offset))


def _span(path: Path, offset: int, length: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(length)
