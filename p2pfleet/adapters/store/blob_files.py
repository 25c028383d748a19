"""Store blobs atomically as files named by CID, in two levels of subfolders.

A blob is written under ``temporary/``, synced and renamed, and then its folder is synced. A file
that has a CID as its name is therefore complete.
"""

import hashlib
import itertools
import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Cid, cid_from_sha256, cid_sha256, cid_text, parse_cid
from p2pfleet.durable_file import make_folder, sync_folder, write_all
from p2pfleet.system.files import open_file, open_to_read, read_at, replace, sync_file

_log = logging.getLogger(__name__)

_READ_BYTES = 2**20
_OPEN_AT_ONCE = 32
_DIGITS = "0123456789abcdef"


class BlobFiles:
    """The files below ``root``: ``blobs/<1st digit>/<2nd digit>/<cid>`` and ``temporary/``.

    The digits are those of the SHA-256, so that a sub-folder is a range of CIDs. Raises OSError
    throughout; the caller explains.
    """

    def __init__(self, root: Path) -> None:
        self._blobs = root / "blobs"
        self._temporary = root / "temporary"
        self._numbers = itertools.count()
        for folder in (self._blobs, self._temporary):
            make_folder(folder)

    def path_of(self, cid: Cid) -> Path:
        """Where the blob ``cid`` lies if it is here."""
        return _path_of(self._blobs, cid)

    def read_spans(self, spans: Iterable[tuple[Cid, int, int] | None]) -> Iterator[bytes | None]:
        """The bytes of each (blob, offset, length); ``None`` for ``None``, and for what cannot be
        read. Files stay open from one to the next."""
        with ExitStack() as stack:
            files: dict[Cid, BinaryIO] = {}
            for span in spans:
                if span is None:
                    yield None
                    continue
                blob, offset, length = span
                try:
                    if blob not in files:
                        if len(files) == _OPEN_AT_ONCE:
                            stack.close()
                            files.clear()
                        files[blob] = stack.enter_context(open_to_read(self.path_of(blob)))
                    files[blob].seek(offset)
                    data = files[blob].read(length)
                except OSError as error:  # evicted in this moment, most likely
                    _log.info("blob %s cannot be read: %s", cid_text(blob), error)
                    yield None
                else:
                    yield data if len(data) == length else None

    def write_temporary(self, chunks: Iterable[bytes]) -> Path:
        """Write the chunks, one behind the other, into a new synced file without a name yet."""
        path = self._temporary / f"{os.getpid()}-{next(self._numbers)}"
        descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            try:
                offset = 0
                for chunk in chunks:
                    write_all(descriptor, chunk, offset)
                    offset += len(chunk)
                sync_file(descriptor)
            finally:
                os.close(descriptor)
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        return path

    def publish(self, file: Path, cid: Cid) -> None:
        """Give a synced file (of the same file system) the name of its content, durably."""
        path = self.path_of(cid)
        make_folder(path.parent)
        replace(file, path)
        sync_folder(path.parent)

    def remove(self, cid: Cid) -> None:
        """Delete the blob's file; it may be gone already."""
        self.path_of(cid).unlink(missing_ok=True)

    def remove_temporary(self) -> None:
        """Delete what an earlier process left half-written."""
        for path in sorted(self._temporary.iterdir()):
            path.unlink(missing_ok=True)

    def ranges(self) -> Iterator[tuple[bytes, bytes, dict[Cid, int]]]:
        """Each sub-folder: lowest and highest SHA-256 in it, and the lengths of its files.

        What is no regular file under its own CID's name does not belong there and is deleted.
        """
        for first, second in itertools.product(_DIGITS, _DIGITS):
            low = bytes.fromhex(first + second) + bytes(31)
            high = bytes.fromhex(first + second) + b"\xff" * 31
            yield low, high, self._files_in(self._blobs / first / second)

    def _files_in(self, folder: Path) -> dict[Cid, int]:
        files: dict[Cid, int] = {}
        if not folder.is_dir():
            return files
        with os.scandir(folder) as entries:
            for entry in sorted(entries, key=lambda entry: entry.name):
                cid = named_cid(entry.name)
                if (
                    cid is not None
                    and entry.is_file(follow_symlinks=False)
                    and self.path_of(cid) == folder / entry.name
                ):
                    files[cid] = entry.stat(follow_symlinks=False).st_size
                elif not entry.is_dir(follow_symlinks=False):
                    _log.warning("deleting %s: it is not a blob", entry.path)
                    Path(entry.path).unlink(missing_ok=True)
        return files

    def is_whole(self, cid: Cid) -> bool:
        """Whether the file has the content that its name says."""
        try:
            with open_to_read(self.path_of(cid)) as file:
                return cid_from_sha256(hash_file(file.fileno())) == cid
        except FileNotFoundError:
            return False


def link_equal(
    root: Path, sha256: bytes, content: Iterable[bytes | memoryview], path: Path
) -> bool:
    """Make ``path`` a hard link to the blob below ``root`` that has this hash and ``content``.

    Every byte is compared. A node may be using the store meanwhile; the link outlasts an eviction.

    Returns:
        Whether the link was made. It is not if the blob is missing or damaged, or if the file
        system has no hard links.
    """
    blob = _path_of(root / "blobs", cid_from_sha256(sha256))
    with suppress(OSError), open_to_read(blob) as file:
        chunks = (
            bytes(one[at : at + _READ_BYTES])
            for one in content
            for at in range(0, len(one), _READ_BYTES)
        )
        if all(file.read(len(chunk)) == chunk for chunk in chunks) and not file.read(1):
            path.hardlink_to(blob)
            return True
    return False


def blob_path(root: Path, cid: Cid) -> Path:
    """Return where the store at ``root`` has the blob ``cid``, if it has it."""
    return _path_of(root / "blobs", cid)


@lru_cache(maxsize=256)
def _path_of(blobs: Path, cid: Cid) -> Path:
    digits = cid_sha256(cid).hex()
    return blobs / digits[0] / digits[1] / cid_text(cid)


def named_cid(name: str) -> Cid | None:
    try:
        return parse_cid(name)
    except Malformed:
        return None


def hash_file(descriptor: int) -> bytes:
    """The SHA-256 of a whole open file."""
    digest = hashlib.sha256()
    offset = 0
    while chunk := read_at(descriptor, _READ_BYTES, offset):
        digest.update(chunk)
        offset += len(chunk)
    return digest.digest()
