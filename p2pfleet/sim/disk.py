"""A simulated disk, which loses unsynced writes in a crash.

As in the real store, a batch of writes is one atomic transaction.
"""

import copy
from collections.abc import Iterator, Sequence
from typing import Any, assert_never

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.events import KnownPacks
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest, JobId, PeerId, cid_from_sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules import commitment
from p2pfleet.core.rules.closed import acceptance_order
from p2pfleet.core.wire.messages import Frame, Ringer, Sealed
from p2pfleet.core.wire.verified import (
    VerifiedAcceptance,
    VerifiedAdmission,
    VerifiedBanList,
    VerifiedClosure,
    VerifiedDescription,
    VerifiedFrame,
    VerifiedInvitation,
    VerifiedJobsRecord,
    VerifiedKeyChange,
    VerifiedManifest,
    VerifiedMembers,
    VerifiedReceipt,
    VerifiedRecord,
    VerifiedRequirement,
    VerifiedSnapshot,
    VerifiedStatement,
    VerifiedVisitor,
)
from p2pfleet.sim.signatures import opened, unseal

FrameKey = tuple[JobId, PeerId, int, int, int]


def frame_key(of: Frame | ef.Prove) -> FrameKey:
    """Return the key under which a frame is stored."""
    return of.job, of.author, of.shard, of.incarnation, of.sequence


def _copied(value: Any) -> Any:
    """Copy a disk or a job with all nested tables; the rows are immutable, and are shared."""
    if isinstance(value, dict):
        return {key: _copied(each) for key, each in value.items()}
    if isinstance(value, Disk | StoredJob):
        value = copy.copy(value)
        vars(value).update(_copied(vars(value)))
    return value


class StoredJob:
    """A job's rows in the store. Its tables keep the order of first insertion."""

    def __init__(self, manifest: Sealed, own: bool) -> None:
        self.manifest, self.own = manifest, own
        self.state = "active"
        self.closure: Sealed | None = None
        self.units: dict[int, ef.UnitRow] = {}
        self.moves: dict[tuple[int, PeerId], str] = {}
        self.seeds: dict[bytes, ef.OwnSeed] = {}
        self.snapshots: dict[Digest, Sealed] = {}
        self.visitors: dict[PeerId, Sealed] = {}
        self.earnings: dict[tuple[int, PeerId], int] = {}
        self.receipts: dict[PeerId, Sealed] = {}
        self.spent: dict[PeerId, tuple[int, bool]] = {}
        self.audits = AuditTally()


class Disk:
    """A machine's durable state; ``unsynced`` is the open transaction.

    ``outputs``, ``packs``, ``inputs`` and ``models`` are blobs, by job, and are written atomically.
    A publisher writes ``ringers`` (with their secret), ``rows`` and ``pack_sizes`` outside the
    store, before it publishes the job.
    """

    def __init__(self) -> None:
        self.incarnation = 0
        self.jobs: dict[JobId, StoredJob] = {}
        self.frames: dict[FrameKey, Sealed] = {}
        self.requirement: Sealed | None = None
        self.members: dict[int, Sealed] = {}
        self.acceptances: dict[tuple[PeerId, PeerId], Sealed] = {}
        self.jobs_records: dict[PeerId, Sealed] = {}
        self.records: dict[tuple[str, PeerId], Record] = {}
        self.proofs: dict[PeerId, tuple[Sealed, Sealed]] = {}
        self.ringers: dict[JobId, tuple[bytes, tuple[Ringer, ...]]] = {}
        self.caught: dict[tuple[str, PeerId], tuple[int, int]] = {}
        self.rows: dict[JobId, ev.RowsKnown] = {}
        self.cores_set: dict[JobId, ev.OwnCoresSet] = {}
        self.models: dict[JobId, bool] = {}
        self.inputs: dict[JobId, dict[int, bool]] = {}
        self.packs: dict[JobId, dict[Digest, bool]] = {}
        self.pack_sizes: dict[JobId, KnownPacks] = {}
        self.options: dict[JobId, RunOptions] = {}
        self.needs: dict[JobId, tuple[str, ...]] = {}
        self.outputs: dict[JobId, dict[Digest, int]] = {}
        self.unsynced: Sequence[ef.Write] = ()
        self.lost = 0

    # ---- writing -----------------------------------------------------------------------------

    def next_incarnation(self, wall_ms: int) -> int:
        """Return a number that grows with every start, and store it at once."""
        self.incarnation = max(wall_ms, self.incarnation + 1)
        return self.incarnation

    def write(self, writes: Sequence[ef.Write]) -> None:
        """Begin a transaction, which :meth:`sync` makes durable."""
        assert not self.unsynced, "one transaction at a time"
        self.unsynced = writes

    def sync(self) -> None:
        """Make the transaction durable."""
        for write in self.unsynced:
            self._apply(write)
        self.unsynced = ()

    def crash(self) -> None:
        """Discard the open transaction."""
        self.lost += len(self.unsynced)
        self.unsynced = ()

    def backup(self) -> Disk:
        """Return a copy of the durable state."""
        kept: Disk = _copied(self)
        kept.unsynced = ()
        return kept

    def _apply(self, write: ef.Write) -> None:
        match write:
            case ef.SaveFrame():
                frame = opened(write.frame, VerifiedFrame).frame
                assert frame.job == write.job, "a frame is saved under another job"
                self.frames.setdefault(frame_key(frame), write.frame)
            case ef.SaveUnits():
                units = self.jobs[write.job].units
                for row in write.rows:
                    units[row.unit] = row
            case ef.SaveSeed(seed=seed):
                assert commitment.seed_hash(seed.seed) == seed.seed_hash, "under another's hash"
                self.jobs[write.job].seeds.setdefault(seed.seed_hash, seed)
            case ef.SaveReputationUpdates():
                moves = self.jobs[write.job].moves
                for move in write.rows:
                    if move.kind:
                        moves[move.unit, move.peer] = move.kind
                    else:
                        moves.pop((move.unit, move.peer), None)
            case ef.SaveAudits():
                self.jobs[write.job].audits = write.tally
            case ef.SaveRecords():
                for total in write.rows:
                    self.records[total.model_class, total.peer] = total.record
                    self.caught[total.model_class, total.peer] = total.caught_ms, total.catches
            case ef.SaveEarnings():
                earnings = self.jobs[write.job].earnings
                for earned in write.rows:
                    assert (earned.unit, earned.peer) not in earnings, "a unit earns twice"
                    earnings[earned.unit, earned.peer] = earned.credit
            case ef.SaveReceipt(receipt=sealed):
                receipt = opened(sealed, VerifiedReceipt).receipt
                assert receipt.job == write.job, "a receipt is saved under another job"
                receipts = self.jobs[write.job].receipts
                earlier = receipts.get(receipt.peer)
                if (
                    earlier is None
                    or opened(earlier, VerifiedReceipt).receipt.number < receipt.number
                ):
                    receipts[receipt.peer] = sealed
            case ef.SaveSpent(peer=peer):
                job = self.jobs[write.job]
                if peer in job.receipts:
                    job.spent.setdefault(peer, (write.step, write.measured))
            case ef.SaveVisitor(statement=statement):
                self.jobs[write.job].visitors.setdefault(statement.signer, statement)
            case ef.SaveSnapshot(snapshot=snapshot):
                if write.replaces:
                    self.jobs[write.job].snapshots.clear()
                self.jobs[write.job].snapshots.setdefault(Digest(snapshot.hash), snapshot)
            case ef.SaveProof(peer=peer, first=first, second=second):
                authors = {opened(one, VerifiedFrame).author for one in (first, second)}
                assert authors == {peer}, "a proof is made of another's frames"
                self.proofs.setdefault(peer, (first, second))
            case ef.SaveJob():
                job = self.jobs.setdefault(write.job, StoredJob(write.manifest, write.own))
                if not job.own:
                    job.state, job.closure = "active", None
            case ef.DeleteJob():
                kept = self.jobs.get(write.job)
                if kept and not (kept.own or kept.state == "active" or kept.receipts):
                    del self.jobs[write.job]
            case ef.CloseJob():
                job = self.jobs[write.job]
                job.state, job.closure = write.state, write.closure
            case ef.SaveRequirement():
                self.requirement = write.requirement
            case ef.SaveMembers():
                self.members[write.page] = write.members
            case ef.SaveAcceptance():
                self.acceptances[write.key, write.peer] = write.acceptance
            case ef.DropAcceptance():
                self.acceptances.pop((write.key, write.peer), None)
            case ef.SaveJobsRecord(record=record):
                self.jobs_records[record.signer] = record
            case ef.ForgetJobsRecord(publisher=publisher):
                self.jobs_records.pop(publisher, None)
            case ef.SaveKeysGiven() | ef.SaveDelegation():
                raise AssertionError("no simulated job is private")
            case ef.ForgetJob():
                forgotten = self.jobs[write.job]
                forgotten.units.clear()
                forgotten.seeds.clear()
                forgotten.snapshots.clear()
                forgotten.visitors.clear()
                forgotten.state = "removed" if forgotten.own else forgotten.state
                self.frames = {k: v for k, v in self.frames.items() if k[0] != write.job}
            case _:
                assert_never(write)

    # ---- reading -----------------------------------------------------------------------------

    def restore(self, me: PeerId) -> Iterator[ev.Event]:
        """Yield the events that restore a starting node, which follow ``Started``."""
        if self.requirement is not None:
            yield ev.RequirementReceived(me, opened(self.requirement, VerifiedRequirement))
        for _, page in sorted(self.members.items()):
            yield ev.MembersReceived(me, opened(page, VerifiedMembers))
        heard = [unseal(sealed) for sealed in self.acceptances.values()]
        accepted = [one for one in heard if isinstance(one, VerifiedAcceptance)]
        for one in sorted(accepted, key=acceptance_order):
            yield ev.AcceptanceReceived(me, one)
        yield ev.RecordsRestored(
            tuple(
                ef.RecordRow(*key, record, *self.caught.get(key, (0, 0)))
                for key, record in sorted(self.records.items())
            )
        )
        for _, proof in sorted(self.proofs.items()):
            yield ev.ProofRestored(*(opened(one, VerifiedFrame) for one in proof))
        for stored in self.jobs.values():
            earnings = sorted(stored.earnings.items())
            receipts = (
                opened(stored.receipts[peer], VerifiedReceipt) for peer in sorted(stored.receipts)
            )
            due = stored.own and stored.state == "active"
            yield ev.JobRestored(
                opened(stored.manifest, VerifiedManifest),
                stored.own,
                stored.state,
                None if stored.closure is None else opened(stored.closure, VerifiedClosure),
                tuple(row for _, row in sorted(stored.units.items())),
                tuple(ef.ReputationUpdate(*of, kind) for of, kind in stored.moves.items()),
                tuple(opened(sealed, VerifiedSnapshot) for sealed in stored.snapshots.values()),
                tuple(stored.seeds.values()),
                tuple(ef.Earning(*of, credit) for of, credit in earnings) if due else (),
                tuple(receipts) if due or not stored.own else (),
                stored.audits,
                visitors=tuple(opened(one, VerifiedVisitor) for one in stored.visitors.values()),
            )
        for (job, *_), sealed in self.frames.items():
            if self.jobs[job].state == "active":
                yield ev.FrameRestored(opened(sealed, VerifiedFrame))
        for sealed in self.jobs_records.values():
            yield ev.JobsRecordReceived(me, opened(sealed, VerifiedJobsRecord))
        for known in self.pack_sizes:
            if known in self.jobs and self.jobs[known].state == "active":
                if known in self.rows:
                    yield self.rows[known]
                if known in self.cores_set:
                    yield self.cores_set[known]
                yield self.inputs_known(known)
        for known, (secret, ringers) in self.ringers.items():
            if known in self.jobs and self.jobs[known].state == "active":
                yield ev.RingersKnown(known, secret, ringers)
        yield ev.RestoreFinished()

    def inputs_known(self, job: JobId) -> ev.InputsKnown:
        """Return the event that describes the unit table of a job published here."""
        options, needs = self.options.get(job, PLAIN), self.needs.get(job, ())
        return ev.InputsKnown(job, self.pack_sizes[job], needs=needs, options=options)

    def frame_range(self, effect: ef.SendFrames) -> list[Sealed]:
        """Return the stored frames that ``effect`` asks for, in sequence."""
        first = (effect.job, effect.author, effect.shard, effect.incarnation)
        keys = [(*first, number) for number in range(effect.first, effect.end)]
        return [self.frames[key] for key in keys if key in self.frames]

    def load_frames(self, job: JobId) -> ev.FramesLoaded:
        """Answer ``LoadFrames`` in one page."""
        frames = (opened(one, VerifiedFrame) for key, one in self.frames.items() if key[0] == job)
        seeds = self.jobs[job].seeds.values() if job in self.jobs else ()
        return ev.FramesLoaded(job, tuple(seeds), tuple(frames), last=True)

    def receipts_for(self, peer: PeerId, most: int) -> list[Sealed]:
        """Return a peer's receipts for the jobs published here, newest first."""
        mine = [job.receipts for job in self.jobs.values() if job.own]
        return [receipts[peer] for receipts in reversed(mine) if peer in receipts][:most]

    def holds(self, sealed: Sealed) -> bool:
        """Whether a signed body is durable here. Bodies that need no storing count as durable."""
        match unseal(sealed):
            case VerifiedFrame(frame=frame):
                return self.frames.get(frame_key(frame)) == sealed
            case VerifiedManifest(job=job):
                return job in self.jobs
            case VerifiedClosure(closure=closure):
                return closure.job in self.jobs and self.jobs[closure.job].closure == sealed
            case VerifiedRequirement():
                return self.requirement == sealed
            case VerifiedSnapshot(hash=name, snapshot=body):  # or a later one has replaced it
                return any(
                    known == name or opened(one, VerifiedSnapshot).snapshot.number > body.number
                    for job in self.jobs.values()
                    for known, one in job.snapshots.items()
                    if known == name or not job.own
                )
            case VerifiedReceipt(receipt=receipt):
                kept = self.jobs[receipt.job].receipts.get(receipt.peer)
                return (
                    kept is not None
                    and opened(kept, VerifiedReceipt).receipt.number >= receipt.number
                )
            case VerifiedMembers(members=members):
                return self.members.get(members.page) == sealed
            case VerifiedAcceptance():
                return sealed in self.acceptances.values()
            case VerifiedJobsRecord():
                return self.jobs_records.get(sealed.signer) == sealed
            case VerifiedVisitor(visitor=visitor):
                stored = self.jobs[visitor.job]
                return visitor.peer in stored.visitors or stored.state != "active"
            case VerifiedDescription() | VerifiedKeyChange() | VerifiedBanList():
                return False
            case VerifiedStatement():
                return False
            case VerifiedRecord() | VerifiedInvitation() | VerifiedAdmission():
                return True

    def has_blob(self, job: JobId, digest: Digest) -> bool:
        """Whether the blob is stored here as the model, a pack or an output."""
        rows = (self.packs.get(job, {}), self.outputs.get(job, {}))
        return any(digest in some for some in rows) or self.is_model(job, digest)

    def is_model(self, job: JobId, digest: Digest) -> bool:
        """Whether the blob is a stored model, which any peer may fetch."""
        if job not in self.models or job not in self.jobs:
            return False
        return opened(self.jobs[job].manifest, VerifiedManifest).manifest.model == cid_from_sha256(
            digest
        )

    def drop_blobs(self, job: JobId) -> None:
        """Evict all blobs of a job."""
        self.models.pop(job, None)
        self.inputs.pop(job, None)
        self.packs.pop(job, None)
        self.outputs.pop(job, None)
