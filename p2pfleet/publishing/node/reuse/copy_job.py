"""Store results from another data folder as a completed job (``protocol/results.md``).

The publisher signs each as its own execution, since this machine has computed it. The job goes
straight into the store. The core never learns of it, so neither does any peer.
"""

import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core import effects as fx
from p2pfleet.core.model.audit import AuditTally, RowTally
from p2pfleet.core.model.ids import Cid, Digest, JobId, NetworkId, cid_of, cid_sha256
from p2pfleet.core.model.job import MAX_BATCH, Effort, RunOptions, Trust
from p2pfleet.core.model.rows import StoredLayout
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import (
    AnyManifest,
    Audit,
    Certificate,
    Frame,
    Sealed,
    VoteRef,
    frame_hash,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import with_needs, with_options
from p2pfleet.ports.store import Store
from p2pfleet.publishing.node.submit.packing import pack
from p2pfleet.publishing.node.submit.submission import stop_of
from p2pfleet.publishing.records import task_record
from p2pfleet.publishing.records.job_note import VERSION, JobNote
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import noted
from p2pfleet.publishing.records.task_record import Origin, Part, Record
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.tables.inputs.bundle_file import read_bundles

UNIT_BYTES: Final = 4 * 2**20
_AUDITS_A_FRAME: Final = 512


class CopiedRows(msgspec.Struct, frozen=True):
    """Results that a client has copied.

    Attributes:
        outputs: A bundle file with the output of each item.
        keys: The file with the keys of their rows.
        largest: The bytes of the largest output.
        manifest: That of a job that computed some, encoded; likewise ``options`` and ``needs``.
    """

    outputs: str
    keys: str
    layout: StoredLayout
    dependence: int
    largest: int
    manifest: bytes
    options: bytes
    needs: tuple[str, ...]


class CopyJob(NamedTuple):
    """A job whose blobs are stored."""

    id: JobId
    manifest: Sealed
    table: Cid
    outputs: list[Cid]
    counts: Sequence[int]
    note: JobNote


def copy_record(job: JobId, items: int, model: str, original: str = "") -> Record:
    """Return the record that keeps a copy as long as some task needs it."""
    return Record(
        "", "", (Part(job.hex(), items, run=1),), version=task_record.VERSION,
        task=job.hex(), origin=Origin(model), removed=True, original=original,
    )  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class CopyWriter:
    """Writes such jobs for one node. Methods block, and raise :class:`P2pfleetError`."""

    store: Store
    packs: FilePacks
    signer: Signer
    network: NetworkId
    clock: SystemClock
    notes: Path

    def draft(self, rows: CopiedRows, request: SubmitRequest, holder: bytes) -> CopyJob:
        """Store the blobs, pinned for ``holder``. The job has the name and terms of ``request``."""
        counts, salt = rows.layout.layout().counts, secrets.token_bytes(16)
        size = max(2, min(len(counts), MAX_BATCH, UNIT_BYTES // rows.largest))
        items, outputs = (bundle for _, bundle in read_bundles(Path(rows.outputs))), []
        while batch := list(islice(items, size)):
            outputs.append(self._add(encode_batch(batch), holder))
        options = decode(rows.options, RunOptions, len(rows.options))
        options = replace(options, batch=size, items=len(counts))
        no_inputs = pack([salt] * len(outputs), cid_of)
        table = encode(with_options(with_needs(no_inputs, rows.needs), options))
        source, now_ms = decode(rows.manifest, AnyManifest, MAX_FRAME_BYTES), self.clock.wall_ms()
        manifest = replace(
            source, network=self.network, publisher=self.signer.peer, name=request.name,
            table=self._add(table, holder), table_bytes=len(table), units=len(outputs),
            total_bytes=len(salt) * len(outputs), stop=stop_of(request.checking), shards=1,
            salt=salt, issued_ms=now_ms, expires_ms=now_ms,
            trust=Trust(request.checking.model_class), work=0,
            labels=request.description.labels, effort=Effort(),
        )  # fmt: skip
        asked = noted(request.changed(decoding=options.decoding))
        note = JobNote(VERSION, asked, layout=replace(rows.layout, batch=size))
        sealed = self.signer.seal(manifest)
        return CopyJob(JobId(sealed.hash), sealed, manifest.table, outputs, counts, note)

    def commit(self, job: CopyJob) -> None:
        """Store the job. Its outputs can be evicted unless a task pins them."""
        job.note.save(self.notes, job.id.hex())
        self.packs.pin(job.id, [job.table, *job.outputs])
        self.packs.spare(job.id, [job.table])
        self.store.apply(list(self._writes(job)))

    def settled(self, job: JobId, audits: Sequence[Audit]) -> Iterator[fx.Write]:
        """Yield the writes that settle units of ``job`` on this node's signature alone."""
        for number, start in enumerate(range(0, len(audits), _AUDITS_A_FRAME)):
            some = tuple(audits[start : start + _AUDITS_A_FRAME])
            frame = self.signer.seal(Frame(self.network, job, self.signer.peer, 0, number, some))
            yield fx.SaveFrame(job, frame)
            for at, one in enumerate(some):
                audit = VoteRef(frame_hash(frame), at)
                proof = encode(Certificate(job, one.unit, one.digest, None, (), audit=audit))
                yield fx.SaveUnits(job, (fx.UnitRow(one.unit, "settled", proof),))

    def _add(self, data: bytes, holder: bytes) -> Cid:
        self.packs.pin(holder, [cid := cid_of(data)])
        return self.packs.add(data, cid)

    def _writes(self, job: CopyJob) -> Iterator[fx.Write]:
        yield fx.SaveJob(job.id, job.manifest, True)
        audits = [Audit(unit, Digest(cid_sha256(cid))) for unit, cid in enumerate(job.outputs)]
        yield from self.settled(job.id, audits)
        items, rows = len(job.counts), sum(job.counts)
        counted = RowTally(rows, items, settled=rows, executed=rows, own=rows)
        # Without the ratchet of a requested bound, it would widen the bound of its task.
        ratchet = int("max_wrong" in job.note.request)
        yield fx.SaveAudits(job.id, AuditTally(items, own=items, rows=counted, ratchet=ratchet))
        yield fx.CloseJob(job.id, "completed", None)
