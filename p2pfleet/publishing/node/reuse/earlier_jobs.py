"""Copy a job of an earlier key of the data folder, so that the present key can reuse its rows.

A verifier requires all parts of a task to have one publisher, and votes are valid for one job only.
The copy therefore rests on the present key's signature (``protocol/results.md``). It has every
settled unit of the original, with the same terms, time and audit tally, and its note names the
voters. So the rules for reuse, for the error bound and for void rows apply to it unchanged.
"""

import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core import effects as fx
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_from_sha256, cid_sha256
from p2pfleet.core.model.job import Effort, UnitTable
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import Audit, Certificate, Manifest, frame_hash
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import decode_table, needs_of, options_of, with_needs, with_options
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.node.results.items import failures_path
from p2pfleet.publishing.node.reuse.copy_job import UNIT_BYTES, CopyWriter, copy_record
from p2pfleet.publishing.node.reuse.usable import EARLIER_NETWORK, EARLIER_PRIVATE, GONE
from p2pfleet.publishing.records.earlier_keys import earlier_folders, folder_cipher
from p2pfleet.publishing.records.earlier_votes import EarlierVotes
from p2pfleet.publishing.records.job_note import SUBMITTED, VERSION, JobNote, is_copy
from p2pfleet.publishing.records.task_record import Record, stored_records
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.runtime.executor.unit_keys import own_lock

_UNREADABLE: Final = (OSError, LookupError, P2pfleetError, Malformed, msgspec.MsgspecError)


class _Version(NamedTuple):
    """A job, or a copy of it, as the data folder ``folder`` stores it."""

    folder: Path
    stored: StoredJob
    manifest: Manifest
    note: JobNote
    settled: list[Certificate]
    failed: list[fx.UnitRow]

    @classmethod
    def read(cls, folder: Path, store: Store, job: JobId) -> _Version | None:
        if (stored := store.job(job)) is None or not stored.own or stored.state == REMOVED:
            return None
        rows = [fx.UnitRow(*row) for row in store.units(job)]
        settled = (one.detail for one in rows if one.state == "settled")
        return cls(
            folder, stored, stored_manifest(stored.manifest),
            JobNote.read(folder / SUBMITTED, job.hex()),
            [decode(one, Certificate, MAX_FRAME_BYTES) for one in settled],
            [one for one in rows if one.state == "failed"],
        )  # fmt: skip

    @property
    def outputs(self) -> list[Cid]:
        return [cid_from_sha256(one.digest) for one in self.settled]


@dataclass
class EarlierJobs:
    """Copies jobs for one run of a task. It changes nothing in the subfolders.

    Attributes:
        model: As in ``Origin``.
        changing: Held while a task gets or loses jobs.
        keep: Stores a task's record.
    """

    copies: CopyWriter
    model: str
    changing: trio.Lock
    keep: Callable[[Record], Awaitable[None]]

    def __post_init__(self) -> None:
        self._data_dir = self.copies.notes.parent
        self._folders, self._standing = earlier_folders(self._data_dir), cache(stored_standing)
        self._records = cache(lambda folder: [*stored_records(folder / SUBMITTED)])

    async def copy_of(self, job: JobId, holder: bytes) -> JobId | str:
        """Return the present key's copy of ``job``, or why there is none. Pins for ``holder``.

        Raises:
            P2pfleetError: The copy cannot be stored.
        """
        async with self.changing:
            with trio.CancelScope(shield=True):  # or the node would not learn of a stored copy
                found = await trio.to_thread.run_sync(self._copy, job, holder)
                if isinstance(found, Record):
                    await self.keep(found)
        return found.id if isinstance(found, Record) else found

    def _copy(self, job: JobId, holder: bytes) -> Record | JobId | str:
        """Return the record of a new copy, the id of one that exists, or a cause."""
        versions, damaged = list[_Version](), False
        for folder in (self._data_dir, *self._folders):
            try:
                versions += self._versions(folder, job)
            except _UNREADABLE:
                damaged = True
        if not (versions := [one for one in versions if one.settled and one.note.layout]):
            return GONE if damaged else ""
        # An abandoned job can settle more units in its subfolder after it was copied.
        best = max(versions, key=lambda one: len(one.settled))
        if best.manifest.network != self.copies.network:
            return EARLIER_NETWORK
        if best.note.request.get("private"):
            return EARLIER_PRIVATE
        if best.folder != self._data_dir:
            with suppress(*_UNREADABLE):
                best = self._decrypted(best, holder)
        # The table has a file of its own, because it outlasts the outputs.
        for blobs in [best.manifest.table], best.outputs:
            self._fetch(blobs, versions, holder)
        if best.folder == self._data_dir:
            self._hold(best.stored.job, best)
            return best.stored.job
        if own_lock(self.copies.packs, best.manifest, self.copies.signer.job_secret):
            return EARLIER_PRIVATE  # the earlier key is gone
        try:
            votes = self._votes(best)
        except _UNREADABLE:
            return GONE
        return self._store(job, best, votes) if self.copies.packs.has(best.manifest.table) else GONE

    def _decrypted(self, source: _Version, holder: bytes) -> _Version:
        """Store a closed project's job unencrypted, since its copy gets another key and salt."""
        packs, settled = self.copies.packs, list[Certificate]()
        with FolderReader(source.folder) as reader:
            table = decode_table(reader.read(source.manifest.table)[0])
            if (lock := folder_cipher(source.folder, table, source.manifest)) is None:
                return source
            for one in source.settled:
                with suppress(*_UNREADABLE):
                    data = reader.read(cid_from_sha256(one.digest))[0]
                    cid = packs.add(lock.unit(one.unit).decrypt("output", data), owner=holder)
                    settled.append(replace(one, digest=Digest(cid_sha256(cid))))
        plain = with_needs(UnitTable(table.packs, table.units), needs_of(table))
        data = encode(with_options(plain, options_of(table)))
        manifest = replace(
            source.manifest, table=packs.add(data, owner=holder), table_bytes=len(data)
        )
        return source._replace(manifest=manifest, settled=settled)

    def _versions(self, folder: Path, job: JobId) -> list[_Version]:
        names = [one.id for one in self._records(folder) if one.original == job.hex()]
        if folder == self._data_dir:
            found = [_Version.read(folder, self.copies.store, one) for one in names]
            me = self.copies.signer.peer
            return [one for one in found if one and one.manifest.publisher == me]
        with FolderReader(folder) as reader:
            found = [_Version.read(folder, reader.store, one) for one in (job, *names)]
        return [one for one in found if one]

    def _fetch(self, blobs: Sequence[Cid], versions: Sequence[_Version], holder: bytes) -> None:
        """Store those ``blobs`` that are not here, as far as a subfolder still has them."""
        packs = self.copies.packs
        packs.pin(holder, blobs)
        for folder in (one.folder for one in versions if one.folder != self._data_dir):
            lacking = [one for one in dict.fromkeys(blobs) if not packs.has(one)]
            for members in _packs_of(folder, lacking):
                packs.add_pack(members)

    def _hold(self, copy: JobId, source: _Version) -> None:
        """Keep the blobs until the room is needed. A task pins the outputs that it uses."""
        self.copies.packs.pin(copy, [source.manifest.table, *source.outputs])
        self.copies.packs.spare(copy, [source.manifest.table])

    def _votes(self, source: _Version) -> EarlierVotes | None:
        """Return who voted; ``None`` for a copy of this machine's results from another folder."""
        votes = source.note.earlier_votes if is_copy(source.manifest) else _read_votes(source)
        if votes is None:
            return None
        # The present key does not inherit all that the earlier ones knew.
        standings = [self._standing(source.folder)]
        for folder in self._folders:
            with suppress(*_UNREADABLE):
                standings.append(self._standing(folder))
        caught = {
            at
            for at, peer in enumerate(votes.peers)
            if any(one.voids([peer], source.manifest.issued_ms) for one in standings)
        }
        return replace(votes, caught=tuple(sorted(caught.union(votes.caught))))

    def _store(self, original: JobId, source: _Version, votes: EarlierVotes | None) -> Record:
        copies, manifest, note = self.copies, source.manifest, source.note
        sealed = copies.signer.seal(
            replace(
                manifest, publisher=copies.signer.peer, expires_ms=manifest.issued_ms, shards=1,
                salt=secrets.token_bytes(16), work=0, effort=Effort(),
                trust=replace(manifest.trust, snapshot=None, ringers=None),
            )
        )  # fmt: skip
        copy = JobId(sealed.hash)
        assert note.layout is not None
        record = copy_record(copy, len(note.layout.layout().counts), self.model, original.hex())
        record.save(copies.notes)  # first, or a crash would leave a job that nothing deletes
        JobNote(
            VERSION, note.request, unit_names=note.unit_names, layout=note.layout,
            earlier_votes=votes,
        ).save(copies.notes, copy.hex())  # fmt: skip
        # Only this file says which items have failed in a batch whose output is gone.
        failures = failures_path(source.folder / SUBMITTED, source.stored.job)
        with os_errors_explained(failures):
            if failures.exists():
                replace_file(failures_path(copies.notes, copy), failures.read_bytes())
        self._hold(copy, source)
        state = "cancelled" if source.stored.state == "active" else source.stored.state
        copies.store.apply(
            [
                fx.SaveJob(copy, sealed, True),
                *copies.settled(copy, [Audit(one.unit, one.digest) for one in source.settled]),
                fx.SaveUnits(copy, tuple(source.failed)),
                fx.SaveAudits(copy, source.stored.audits),
                fx.CloseJob(copy, state, None),
            ]
        )
        return record


def _read_votes(source: _Version) -> EarlierVotes:
    with FolderReader(source.folder) as reader:
        frames = reader.store.job_frames(source.stored.job)
    authors = {frame_hash(one): one.signer for one in frames}
    places: dict[PeerId, int] = {}
    units = {}
    for proof in (one for one in source.settled if one.votes):
        voters = (authors[vote.frame] for vote in proof.votes if proof.audit is None)
        units[proof.unit] = tuple(places.setdefault(peer, len(places)) for peer in voters)
    return EarlierVotes(tuple(places), units)


def stored_standing(folder: Path) -> ReputationTable:
    """Return the reputations in a data folder, whether or not its node is running."""
    table = ReputationTable()
    with FolderReader(folder) as reader:
        for row in reader.store.records():
            table.restore(row)
        for peer, _, _ in reader.store.proofs():
            table.prove(peer, "")
    return table


def _packs_of(folder: Path, blobs: Sequence[Cid]) -> Iterator[list[bytes]]:
    """Read the intact ones of ``blobs``, in groups that are worth a file each."""
    members, size = list[bytes](), 0
    with FolderReader(folder) as reader:
        for cid in blobs:
            with suppress(*_UNREADABLE):
                members.append(reader.read(cid)[0])
                size += len(members[-1])
            if size >= UNIT_BYTES:
                yield members
                members, size = [], 0
    if members:
        yield members
