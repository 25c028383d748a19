"""Each peer's reputation from this node's own jobs, and the proofs against it.

Totals cover ended jobs. The updates of an open job are kept separately, because a later update may
replace an earlier one. Only a job's publisher judges it, so these are this node's records as a
publisher, per model class. They weight votes in its trust snapshots, and otherwise only decide
which peers it works with.
"""

from __future__ import annotations

import msgspec

from p2pfleet.core.effects import RecordRow, ReputationUpdate
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules.reputation import moved, served
from p2pfleet.core.wire.messages import SNAPSHOT_PEERS_MAX, PeerChecks

Key = tuple[str, PeerId]


class ReputationTable(msgspec.Struct):
    """``updates`` are by open job, peer and unit, in order; ``current`` adds them to ``totals``."""

    totals: dict[Key, Record] = {}
    classes: dict[JobId, str] = {}
    updates: dict[JobId, dict[PeerId, dict[int, str]]] = {}
    current: dict[Key, Record] = {}
    proved: dict[PeerId, str] = {}

    def record(self, peer: PeerId, model_class: str | None = None) -> Record:
        """Return a peer's record in one model class, or over all of them."""
        faults = int(peer in self.proved)
        if model_class is not None:
            found = self.current.get((model_class, peer), Record())
            return Record(found.agreed, found.contradicted, found.milli, faults)
        agreed = contradicted = milli = 0
        for (_, other), record in self.current.items():
            if other == peer:
                agreed += record.agreed
                contradicted += record.contradicted
                milli = max(milli, record.milli)
        return Record(agreed, contradicted, milli, faults)

    def peers(self) -> list[PeerId]:
        """Return all peers with a record or a proved fault, sorted."""
        return sorted({peer for _, peer in self.current} | set(self.proved))

    def honest(self, peer: PeerId) -> bool:
        """Whether no fault of the peer is proved."""
        return peer not in self.proved

    def served(self, peer: PeerId, model_class: str) -> bool:
        """Whether this node counts a peer's claims and, as a publisher, its votes."""
        return peer not in self.proved and served(self.current.get((model_class, peer), Record()))

    def restore(self, row: RecordRow) -> None:
        """Restore a stored total."""
        self.totals[row.model_class, row.peer] = row.record
        self.current[row.model_class, row.peer] = row.record

    def open(self, job: JobId, model_class: str) -> None:
        """Start collecting the updates of an own job."""
        self.classes[job] = model_class
        self.updates.setdefault(job, {})

    def apply(self, job: JobId, rows: list[ReputationUpdate]) -> None:
        """Apply updates. Each replaces any earlier one of its (unit, peer)."""
        name = self.classes[job]
        for row in rows:
            mine = self.updates[job].setdefault(row.peer, {})
            fresh = row.unit not in mine and row.kind
            if row.kind:
                mine[row.unit] = row.kind
            else:
                mine.pop(row.unit, None)
            if fresh and not self._updated_later(job, row.peer):
                key = (name, row.peer)
                self.current[key] = moved(self.current.get(key, Record()), row.kind)
            else:
                self._refold(name, row.peer)

    def _updated_later(self, job: JobId, peer: PeerId) -> bool:
        """Whether a later job has updated this record too. Updates must apply in job order, the
        only order known after a restart.
        """
        for other in reversed(self.updates):
            if other == job:
                break
            if self.updates[other].get(peer) and self.classes[other] == self.classes[job]:
                return True
        return False

    def _refold(self, name: str, peer: PeerId) -> None:
        record = self.totals.get((name, peer), Record())
        for job, updates in self.updates.items():
            if self.classes[job] == name:
                for kind in updates.get(peer, {}).values():
                    record = moved(record, kind)
        self.current[name, peer] = record

    def end(self, job: JobId) -> list[RecordRow]:
        """Add an ended job's updates to the totals, and return the changed totals."""
        name = self.classes.pop(job, None)
        updates = self.updates.pop(job, {})
        rows = []
        if name is not None:
            for peer in sorted(updates):
                record = self.totals.get((name, peer), Record())
                for kind in updates[peer].values():
                    record = moved(record, kind)
                self.totals[name, peer] = record
                self._refold(name, peer)
                rows.append(RecordRow(name, peer, record))
        return rows

    def drop(self, job: JobId) -> None:
        """Discard the updates of a job that the totals already include."""
        name = self.classes.pop(job, None)
        for peer in self.updates.pop(job, {}):
            if name is not None:
                self._refold(name, peer)

    def prove(self, peer: PeerId, fault: str) -> bool:
        """Record a proved fault; return whether it is the peer's first."""
        if peer in self.proved:
            return False
        self.proved[peer] = fault
        return True

    def snapshot(self, model_class: str) -> tuple[PeerChecks, ...]:
        """Return the records with the most checks, sorted by key, for a trust snapshot."""
        known = [
            (record.checks, peer)
            for (name, peer), record in self.current.items()
            if name == model_class and record.checks and peer not in self.proved
        ]
        best = sorted(known, key=lambda each: (-each[0], each[1]))[:SNAPSHOT_PEERS_MAX]
        return tuple(
            PeerChecks(peer, min(checks, 1_000_000))
            for checks, peer in sorted(best, key=lambda each: each[1])
        )
