"""Store a model once for all workers of a pool: one downloads it, and the others link its file.

This only saves traffic and space. Each worker checks the hash, and downloads what it cannot link.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.adapters.store.blob_files import blob_path
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import BlobRef
from p2pfleet.durable_file import make_folder, write_new_file
from p2pfleet.node.workers.pool import folders_in

WORTH_WAITING_BYTES: Final = 2**20
TURNS: Final = 3
STALLED_LOOKS: Final = 90
LOOK_S = 0.5


class SharedModels:
    """Finds models for the worker in ``folder`` among the other folders of its pool."""

    def __init__(self, folder: Path, packs: FilePacks) -> None:
        self._folder, self._pool, self._packs = folder, folder.parent, packs
        self._tried: set[Cid] = set()

    def link(self, ref: BlobRef) -> None:
        """Link a blob, after waiting for a worker that downloads it. Call it in a trio thread."""
        if self._packs.has(ref.cid) or ref.cid in self._tried:  # the shared file may be damaged
            return
        turns = [self._pool / "downloads" / f"{ref.sha256.hex()}.{n}" for n in range(TURNS)]
        with suppress(OSError):
            for turn in turns if ref.length >= WORTH_WAITING_BYTES else ():
                if self._source(ref) or self._takes(turn):
                    break
                self._await(ref, turn)
            if source := self._source(ref):
                self._tried.add(ref.cid)
                self._packs.link_from(source, ref)
                for turn in turns:
                    turn.unlink(missing_ok=True)

    def _source(self, ref: BlobRef) -> Path | None:
        roots = (one / "packs" for one in folders_in(self._pool) if one != self._folder)
        return next((root for root in roots if blob_path(root, ref.cid).exists()), None)

    def _takes(self, turn: Path) -> bool:
        """Whether this worker is the one that downloads."""
        make_folder(turn.parent)
        with suppress(FileExistsError):
            write_new_file(turn, self._folder.name.encode())
        return self._downloader(turn) == self._folder

    def _downloader(self, turn: Path) -> Path | None:
        with suppress(FileNotFoundError):
            return self._pool / os.fsdecode(turn.read_bytes())
        return None

    def _await(self, ref: BlobRef, turn: Path) -> None:
        """Wait until the download has ended or stalled."""
        stalled, newest_ns = 0, 0
        while stalled < STALLED_LOOKS and (other := self._downloader(turn)):
            if blob_path(other / "packs", ref.cid).exists():
                return
            trio.from_thread.check_cancelled()
            time.sleep(LOOK_S)
            stalled += 1
            for file in other.glob("packs/partial/*"):
                with suppress(OSError), file.open("rb") as opened:  # NFS caches a plain stat
                    if (written_ns := os.fstat(opened.fileno()).st_mtime_ns) > newest_ns:
                        stalled, newest_ns = 0, written_ns
