"""Find the settled units of a task that rest on one signature, and those that are void.

A unit is **void** if its publisher did not execute it, and has caught all its voters since the job
was published. The core keeps it settled, but every reader gets it as a failure.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

import trio

from p2pfleet.core.effects import SaveUnits
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest, frame_hash
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.ports.store import Store
from p2pfleet.publishing.records.earlier_votes import EarlierVotes
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.runtime.driver import Driver


@dataclass
class Signed:
    """What the settled units of one own job rest on. The sets stay empty unless it is a task's.

    Attributes:
        rows: The rows of each item of a task; empty for any other job.
        weighted: It has the rule ``trusted``, and not a confidence that the user gave.
        earlier: The votes, if the job is a copy of an earlier key's.
        single: The units with one vote and no execution here, void or not.
        caught: The peers for which ``void`` was found; ``None`` before the first update.
        new: The units that have settled since.
    """

    rows: tuple[int, ...] = ()
    weighted: bool = False
    earlier: EarlierVotes = field(default_factory=EarlierVotes)
    single: frozenset[int] = frozenset()
    void: frozenset[int] = frozenset()
    caught: set[PeerId] | None = None
    new: set[int] = field(default_factory=set)
    updating: trio.Lock = field(default_factory=trio.Lock)


class Signatures:
    """Derives :class:`Signed` from the store, so that a restart changes nothing."""

    def __init__(self, driver: Driver, store: Store, notes: Path) -> None:
        self._driver, self._store, self._notes = driver, store, notes
        self._jobs: dict[JobId, Signed | None] = {}  # None for a job that is no task

    def of(self, job: JobId, manifest: Manifest) -> Signed:
        """Return what the last :meth:`update` has found, or else what the store has now."""
        known = job in self._jobs
        signed = self._entry(job, manifest)
        if not known and signed.rows:
            self._read(job, signed, self._caught(manifest), None)
        return signed

    async def update(self, job: JobId, manifest: Manifest) -> None:
        """Take in the units that have settled, and the peers that were caught."""
        if not (signed := self._entry(job, manifest)).rows:
            return
        async with signed.updating:
            caught, new = self._caught(manifest), set(signed.new)
            if new or caught != signed.caught:
                durable = await self._driver.durable_unless_stalled()
                units = sorted(new) if caught == signed.caught else None
                await trio.to_thread.run_sync(self._read, job, signed, caught, units)
                if durable:
                    signed.caught, signed.new = caught, signed.new - new

    def note(self, saved: SaveUnits) -> None:
        """Queue the rows that the core is about to save."""
        if (signed := self._jobs.get(saved.job)) and signed.rows:
            signed.new.update(row.unit for row in saved.rows if row.state == "settled")

    def forget(self, job: JobId) -> None:
        """Drop what is in memory of a job."""
        self._jobs.pop(job, None)

    def _entry(self, job: JobId, manifest: Manifest) -> Signed:
        if job not in self._jobs and manifest.publisher == self._driver.node.me:
            note, signed = JobNote.read(self._notes, job.hex()), None
            if note.layout is not None and note.layout.rest.task:
                signed = Signed(note.layout.layout().counts)
                signed.earlier = note.earlier_votes or signed.earlier
                given = note.request.get("confidence")
                signed.weighted = isinstance(manifest.stop, Confidence) and not given
            self._jobs[job] = signed
        return self._jobs.get(job) or Signed()

    def _caught(self, manifest: Manifest) -> set[PeerId]:
        reputations = self._driver.node.reputations
        suspects = reputations.caught.keys() | reputations.proved.keys()
        return {peer for peer in suspects if reputations.voids([peer], manifest.issued_ms)}

    def _read(
        self, job: JobId, signed: Signed, caught: Collection[PeerId], units: list[int] | None
    ) -> None:
        """Judge these ``units``, or all. Blocks."""
        rows = self._store.units(job) if units is None else self._store.units_among(job, units)
        signed.single |= {unit for unit, votes in signed.earlier.counts().items() if votes == 1}
        signed.void |= signed.earlier.void(caught)
        voted = {}
        for unit, _, detail in (row for row in rows if row[1] == "settled"):
            certificate: Certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
            if certificate.audit is None:
                voted[unit] = [vote.frame for vote in certificate.votes]
        if voted:
            theirs = {frame_hash(one) for by in caught for one in self._store.frames_by(job, by)}
            signed.single |= {unit for unit, votes in voted.items() if len(votes) == 1}
            signed.void |= {unit for unit, votes in voted.items() if theirs.issuperset(votes)}
