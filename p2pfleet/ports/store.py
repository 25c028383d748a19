"""The store port: durable state of jobs, frames and reputations."""

from collections.abc import Iterator, Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.effects import (
    Earning,
    KeyGiven,
    OwnSeed,
    RecordRow,
    ReputationUpdate,
    SaveDelegation,
    Write,
)
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.ports.network import (
    AddressBook,
)


class StoredJob(msgspec.Struct, frozen=True):
    """A stored job. ``state`` is active, completed, cancelled, expired, refused or removed.

    Of a removed own job nothing else is kept. ``audits`` counts the publisher's own executions.
    """

    job: JobId
    manifest: Sealed
    own: bool
    state: str
    closure: Sealed | None
    audits: AuditTally = AuditTally()


class Store(AddressBook, Protocol):
    """The node's durable state. It has one writer, and each ``apply`` is one transaction."""

    def apply(self, writes: Sequence[Write]) -> None:
        """Make all writes durable, in order, or none. Blocks; call it in a thread."""
        ...

    def requirement(self) -> Sealed | None:
        """Return the network owner's latest requirement, if any."""
        ...

    def members(self) -> list[Sealed]:
        """Return the pages of a closed network's membership list, by number."""
        ...

    def acceptances(self) -> list[Sealed]:
        """Return the acceptances of invited peers, in order of first saving."""
        ...

    def jobs_records(self) -> list[Sealed]:
        """Return each publisher's newest jobs record, sorted by publisher."""
        ...

    def jobs(self) -> list[StoredJob]:
        """Return all jobs, in order of first sight."""
        ...

    def job(self, job: JobId) -> StoredJob | None:
        """Return one job, if it is known."""
        ...

    def frames(self) -> Iterator[tuple[JobId, Sealed]]:
        """Yield the frames of all active jobs in order of saving, reading a few at a time."""
        ...

    def frames_by(self, job: JobId, author: PeerId) -> list[Sealed]:
        """Return one author's frames of a job."""
        ...

    def job_frames(self, job: JobId) -> list[Sealed]:
        """Return the frames of one job, in order of saving."""
        ...

    def frame_range(
        self, job: JobId, author: PeerId, incarnation: int, first: int, end: int, shard: int = 0
    ) -> list[Sealed]:
        """Return one author's frames of a shard, numbered ``first`` to ``end - 1``."""
        ...

    def units(self, job: JobId) -> list[tuple[int, str, bytes]]:
        """Return a job's unit ledger: (unit, state, encoded certificate, b"" or UTF-8 reason)."""
        ...

    def units_among(self, job: JobId, units: Sequence[int]) -> list[tuple[int, str, bytes]]:
        """Return the rows of :meth:`units` for these units only."""
        ...

    def unit_times(self, job: JobId) -> list[tuple[int | None, int | None]]:
        """Return when each unit was first certified and became final (UTC ms, or ``None``)."""
        ...

    def records(self) -> list[RecordRow]:
        """Return the reputation totals of all ended jobs, sorted by (class, peer)."""
        ...

    def moves(self, job: JobId) -> list[ReputationUpdate]:
        """Return an own job's reputation updates (table ``moves``), in order of first saving."""
        ...

    def keys_given(self, job: JobId) -> list[KeyGiven]:
        """Return who got keys of an own or delegated private job, sorted by (unit, peer)."""
        ...

    def delegation(self, job: JobId) -> SaveDelegation | None:
        """Return the last saved delegation of a private job."""
        ...

    def latest_moves(self, most: int) -> list[tuple[PeerId, str, int | None]]:
        """Return the last reputation updates, newest first: (peer, kind, decision time)."""
        ...

    def story(
        self, peer: PeerId, kinds: Sequence[str] = (), last: int | None = None
    ) -> list[tuple[JobId, int, str, int]]:
        """Return a peer's updates over all jobs as (job, unit, kind, order of first saving).

        ``kinds`` and ``last`` select the last so many updates of those kinds.
        """
        ...

    def proofs(self) -> list[tuple[PeerId, Sealed, Sealed]]:
        """Return the two frames that prove each caught peer's fault, sorted by peer."""
        ...

    def seeds(self, job: JobId) -> list[OwnSeed]:
        """Return this node's seeds in a job, in order of saving."""
        ...

    def visitors(self, job: JobId) -> list[Sealed]:
        """Return the statements of a job's visitors, sorted by key."""
        ...

    def snapshots(self, job: JobId) -> list[Sealed]:
        """Return a job's trust snapshots, in order of saving."""
        ...

    def earnings(self, job: JobId) -> list[Earning]:
        """Return the credit earned in an own job, sorted by (unit, peer)."""
        ...

    def receipts(self, job: JobId | None = None) -> list[Sealed]:
        """Return the newest receipts of one job or all, by first sight of the job, then peer."""
        ...

    def receipts_for(self, peer: PeerId, most: int) -> list[Sealed]:
        """Return a peer's newest receipt in each of the last ``most`` own jobs that have one."""
        ...
