"""A blob being downloaded, sequentially or in pieces. It is stored once its hash matches."""

import hashlib
import os
from collections.abc import Callable
from pathlib import Path

from p2pfleet.adapters.store.blob_files import hash_file
from p2pfleet.adapters.store.piece_file import FilePieces, size_in_pieces
from p2pfleet.core.model.ids import Cid, cid_from_sha256, cid_text
from p2pfleet.core.model.job import BlobRef
from p2pfleet.durable_file import os_errors_explained, write_all
from p2pfleet.system.files import opened, sync_file

Resize = Callable[[Path, int], None]
"""Account for the new size in bytes of an arriving file. Raises P2pfleetError: no room."""
Keep = Callable[[Path, Cid, int], None]
"""Take over a synced file as the blob of that CID and length."""


class FilePartial:
    """The port ``PartialBlob`` on a file. Made by ``FilePacks.partial``; used by one task.

    What was written is found again after a restart (hashed anew then, since only the whole can be
    checked).
    """

    def __init__(self, ref: BlobRef, path: Path, present: int, resize: Resize, keep: Keep) -> None:
        self.ref = ref
        self._cid = cid_from_sha256(ref.sha256)
        self._path = path
        self._present = present
        self._resize = resize
        self._keep = keep
        self._kept = False
        self._hash = None if present else hashlib.sha256()
        self._pieces: FilePieces | None = None
        if present > ref.length:
            assert present == size_in_pieces(ref.length)
            self._pieces = FilePieces(ref, path)

    @property
    def present(self) -> int:
        return self._present if self._pieces is None else self._pieces.present()

    def pieces(self) -> FilePieces:
        """Let it arrive in pieces from now on; whole pieces that are here stay. Raises
        :class:`P2pfleetError` when there is no room for all of it."""
        if self._kept:
            raise ValueError(f"{cid_text(self._cid)} is complete and kept")
        if self._pieces is None:
            self._resize(self._path, size_in_pieces(self.ref.length))
            try:
                self._pieces = FilePieces.convert(self.ref, self._path, self._present)
            except BaseException:
                self._resize(self._path, self._present)
                raise
        return self._pieces

    def write(self, data: bytes) -> None:
        """Append. Raises :class:`P2pfleetError` when the quota or the disk is full (then nothing
        of ``data`` counts), and ValueError for bytes beyond the length or after the end."""
        if self._pieces is not None:
            raise ValueError(f"{cid_text(self._cid)} arrives in pieces")
        end = self._present + len(data)
        if self._kept or end > self.ref.length:
            raise ValueError(
                f"{end} bytes for {cid_text(self._cid)}, which has {self.ref.length} and"
                f" {'is complete' if self._kept else 'no more'}"
            )
        if not data:
            return
        self._resize(self._path, end)
        # A file that somebody deleted meanwhile must not come back with a hole at its front.
        create = 0 if self._present else os.O_CREAT
        try:
            with (
                os_errors_explained(self._path),
                opened(self._path, os.O_WRONLY | create) as descriptor,
            ):
                write_all(descriptor, data, self._present)
        except BaseException:
            self._resize(self._path, self._present)
            raise
        if self._hash is not None:
            self._hash.update(data)
        self._present = end

    def restart(self) -> None:
        if self._kept:
            raise ValueError(f"{cid_text(self._cid)} is complete and kept")
        if self._pieces is not None:
            self._pieces.end()
            self._pieces = None
        with os_errors_explained(self._path):
            self._path.unlink(missing_ok=True)
        self._resize(self._path, 0)
        self._present = 0
        self._hash = hashlib.sha256()

    def finish(self) -> bool:
        """Check the hash and keep the blob durably; ``False`` (and restarted) if it is wrong.

        ``False`` as well, with nothing thrown away, while bytes are missing. Blocks; raises
        :class:`P2pfleetError` when the disk fails.
        """
        if self._kept:
            return True
        if self.present < self.ref.length:
            return False
        if self._pieces is not None:
            return self._finish_pieces(self._pieces)
        create = 0 if self._present else os.O_CREAT
        with os_errors_explained(self._path), opened(self._path, os.O_RDWR | create) as descriptor:
            sync_file(descriptor)
            digest = hash_file(descriptor) if self._hash is None else self._hash.digest()
        if digest != self.ref.sha256:
            self.restart()
            return False
        self._keep(self._path, self._cid, self.ref.length)
        self._kept = True
        return True

    def _finish_pieces(self, pieces: FilePieces) -> bool:
        if not pieces.right():
            self.restart()
            return False
        pieces.end()
        with os_errors_explained(self._path), opened(self._path, os.O_RDWR) as descriptor:
            os.ftruncate(descriptor, self.ref.length)
            sync_file(descriptor)
        # Without its marks it is a file that has grown from the front to its end.
        self._present, self._pieces, self._hash = self.ref.length, None, None
        self._keep(self._path, self._cid, self.ref.length)
        self._kept = True
        return True
