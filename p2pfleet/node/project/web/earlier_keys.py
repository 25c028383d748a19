"""Carry a host's open jobs over to its new key, and delete what else its earlier keys stored.

A new key moves the store and the blobs into a subfolder ``identity-*``. Frames are signed by their
authors and blobs are named by their hashes, so the new key can serve both. They then end with their
job, like any others.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

from p2pfleet.adapters.store import FilePacks, SqliteStore, lock_data_dir
from p2pfleet.core import effects as ef
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.wire.verified import VerifiedAcceptance
from p2pfleet.node.disk_use import open_packs
from p2pfleet.node.job_cleanup import delete_foreign_data
from p2pfleet.node.renewal import current_peer
from p2pfleet.runtime.crypto.signing import open_sealed

log = logging.getLogger(__name__)

WRITES_AT_ONCE: Final = 4_096


def adopt_earlier_jobs(folder: Path, store: SqliteStore, packs: FilePacks) -> None:
    """Move the jobs of a host's earlier keys into its store, before its node starts. Blocks.

    Nothing is deleted before it is copied. After a failure, the next start tries again.
    """
    for file in sorted(folder.glob("identity-*/node.sqlite")):
        if file.parent.is_symlink():
            continue
        try:
            with lock_data_dir(file.parent) as aside:
                _adopt(aside, store, packs)
                delete_foreign_data(aside)
        except P2pfleetError as error:
            log.warning("the jobs in %s are neither served nor deleted: %s", file.parent, error)


def _adopt(aside: Path, store: SqliteStore, packs: FilePacks) -> None:
    with closing(SqliteStore.open(aside / "node.sqlite")) as old:
        ended = {one.job for one in store.jobs() if one.closure is not None}
        jobs = [one for one in old.jobs() if one.state in ("active", ef.KEPT) and not one.own]
        jobs = [one for one in jobs if one.job not in ended]
        store.apply([ef.SaveJob(one.job, one.manifest, own=False) for one in jobs])
        writes = _records(old, [one.job for one in jobs], current_peer(aside))
        while page := list(islice(writes, WRITES_AT_ONCE)):
            store.apply(page)
        store.apply([ef.CloseJob(one.job, ef.KEPT, None) for one in jobs if one.state == ef.KEPT])
        if jobs and (aside / "packs").exists():
            with closing(open_packs(aside, sys.maxsize, old)) as old_packs:
                for one in jobs:
                    packs.take_over(old_packs, one.job)


def _records(old: SqliteStore, jobs: list[JobId], key: str | None) -> Iterator[ef.Write]:
    """Yield what others have signed about ``jobs``. The new key declares its copies itself."""
    # A publisher of a closed project takes no vote of a member whose acceptance it never gets.
    for sealed in old.acceptances() if jobs else ():
        with suppress(Malformed):
            if isinstance(one := open_sealed(sealed), VerifiedAcceptance):
                yield ef.SaveAcceptance(one.admission.key, one.peer, sealed)
    for job in jobs:
        yield from (ef.SaveSnapshot(job, one) for one in old.snapshots(job))
        yield from (ef.SaveVisitor(job, one) for one in old.visitors(job))
        frames = (one for one in old.job_frames(job) if peer_text(one.signer) != key)
        yield from (ef.SaveFrame(job, one) for one in frames)
