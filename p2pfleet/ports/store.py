"""The store port: durable state of jobs, frames and reputations."""

from __future__ import annotations

from collections.abc import Sequence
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
    """A job as it lies in the store. ``state``: active, completed, cancelled, expired, refused;
    removed: one of this node's own, of which nothing else is kept.

    ``audits``: what this node executed of it as its publisher.
    """

    job: JobId
    manifest: Sealed
    own: bool
    state: str
    closure: Sealed | None
    audits: AuditTally = AuditTally()


class Store(AddressBook, Protocol):
    """SQLite: the truth and the recovery. One writer; an ``apply`` is one durable transaction."""

    def apply(self, writes: Sequence[Write]) -> None:
        """Make all of these durable, in order, or none. Blocks; call it in a thread."""
        ...

    def next_incarnation(self, now_ms: int) -> int:
        """``max(now_ms, last + 1)``, made durable before it is returned."""
        ...

    def requirement(self) -> Sealed | None:
        """What the network's owner asked for last, if anything was ever heard."""
        ...

    def members(self) -> list[Sealed]:
        """The pages of the closed network's list of members, by number."""
        ...

    def acceptances(self) -> list[Sealed]:
        """The acceptances of invited peers, in the order in which they were first saved."""
        ...

    def jobs_records(self) -> list[Sealed]:
        """The newest record of its jobs of each publisher that one is kept of, by publisher."""
        ...

    def jobs(self) -> list[StoredJob]:
        """Every job known, in the order in which they were first seen."""
        ...

    def job(self, job: JobId) -> StoredJob | None:
        """One job, if it is known."""
        ...

    def find_jobs(self, prefix: str) -> list[JobId]:
        """At most two jobs whose id, in lower-case hexadecimal, begins with ``prefix``; none that
        was removed."""
        ...

    def frames(self) -> list[tuple[JobId, Sealed]]:
        """Every frame of every active job, in the order in which they were saved."""
        ...

    def job_frames(self, job: JobId) -> list[Sealed]:
        """Every frame of one job, in the order in which they were saved."""
        ...

    def frame_range(
        self, job: JobId, author: PeerId, incarnation: int, first: int, end: int, shard: int = 0
    ) -> list[Sealed]:
        """The frames of one author's incarnation in a shard, from number ``first`` below
        ``end``."""
        ...

    def units(self, job: JobId) -> list[tuple[int, str, bytes]]:
        """The ledger of a job: (unit, state, canonical certificate or b"" or UTF-8 reason)."""
        ...

    def units_among(self, job: JobId, units: Sequence[int]) -> list[tuple[int, str, bytes]]:
        """Return the rows of :meth:`units` for these units only."""
        ...

    def unit_times(self, job: JobId) -> list[tuple[int | None, int | None]]:
        """When each unit in the ledger was first certified here, and when it was settled or failed
        (wall clock, UTC milliseconds; ``None``: not yet, or not noted), by unit."""
        ...

    def records(self) -> list[RecordRow]:
        """The records over all jobs that have ended, sorted by (class, peer)."""
        ...

    def moves(self, job: JobId) -> list[ReputationUpdate]:
        """The moves of a job of one's own, in the order in which they were first saved."""
        ...

    def keys_given(self, job: JobId) -> list[KeyGiven]:
        """Who was given keys of a private job of one's own, or of one whose delegate this node is,
        sorted by (unit, peer)."""
        ...

    def delegation(self, job: JobId) -> SaveDelegation | None:
        """What was saved of a private job's delegate last."""
        ...

    def latest_moves(self, most: int) -> list[tuple[PeerId, str, int | None]]:
        """The last ``most`` moves, newest first: (peer, kind, when its unit was decided)."""
        ...

    def story(self, peer: PeerId) -> list[tuple[JobId, int, str, int]]:
        """Every move of one peer's record over all jobs: (job, unit, kind, place), by place.

        Places grow in the order of first saving, over all jobs and peers.
        """
        ...

    def proofs(self) -> list[tuple[PeerId, Sealed, Sealed]]:
        """Of each peer that was caught, the two frames that prove it; sorted by peer."""
        ...

    def seeds(self, job: JobId) -> list[OwnSeed]:
        """This node's own seeds in a job, in the order in which they were saved."""
        ...

    def snapshots(self, job: JobId) -> list[Sealed]:
        """The trust snapshots of a job, in the order in which they were saved."""
        ...

    def earnings(self, job: JobId) -> list[Earning]:
        """What the settled units of a job of one's own earned, sorted by (unit, peer)."""
        ...

    def receipts(self, job: JobId | None = None) -> list[Sealed]:
        """The newest receipts of a job, or of all jobs in the order of first sight; by peer."""
        ...

    def spent(self, job: JobId) -> tuple[list[tuple[int, bool]], int]:
        """What volunteers told of the energy that a job of one's own took: a step of
        ``rules/spending.py`` each, and whether it was measured; and how many have a receipt."""
        ...

    def receipts_for(self, peer: PeerId, most: int) -> list[Sealed]:
        """The newest receipts for a peer of the last ``most`` jobs of one's own that have one."""
        ...
