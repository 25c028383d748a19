"""Each peer's reputation from this node's own jobs, and the proofs against it.

Totals cover ended jobs. The updates of an open job are kept separately, because a later update may
replace an earlier one. Only a job's publisher judges it, so these are this node's records as a
publisher, per model class. They weight votes in its trust snapshots, and otherwise only decide
which peers it works with.
"""

from collections.abc import Collection, Iterable, Sequence

import msgspec

from p2pfleet.core.effects import RecordRow, ReputationUpdate
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import OWN_MACHINE_CHECKS
from p2pfleet.core.model.record import Record, family
from p2pfleet.core.rules import reputation as rule
from p2pfleet.core.wire.messages import SNAPSHOT_PEERS_MAX, PeerChecks
from p2pfleet.core.wire.verified import VerifiedSnapshot

Key = tuple[str, PeerId]
SNAPSHOT_PAGES_MAX = 64


class ReputationTable(msgspec.Struct):
    """``updates`` are by open job, peer and unit, in order; ``current`` adds them to ``totals``.

    Attributes:
        caught: When each peer was last caught, by the wall clock.
        catches: How often, by family of classes.
        issued: When each open job was published; ``latest_ms`` is the latest of any job.
        visitors: Keys of browser tabs, which a snapshot lists with too few checks for trust.
        own_gpu: The key of this machine's GPU.
        workers: The members of a closed network that are this publisher's own machines.
        worker_keys: The ids of such members, and the keys of invitations for them.
        version: Grows whenever a gate may have changed.
        signed: By class, the pages of the latest trust snapshot.
    """

    totals: dict[Key, Record] = {}
    classes: dict[JobId, str] = {}
    updates: dict[JobId, dict[PeerId, dict[int, str]]] = {}
    current: dict[Key, Record] = {}
    proved: dict[PeerId, str] = {}
    caught: dict[PeerId, int] = {}
    catches: dict[Key, int] = {}
    issued: dict[JobId, int] = {}
    latest_ms: int = 0
    visitors: dict[PeerId, bool] = {}
    own_gpu: PeerId | None = None
    workers: frozenset[PeerId] = frozenset()
    worker_keys: frozenset[PeerId] = frozenset()
    version: int = 0
    signed: dict[str, list[VerifiedSnapshot]] = {}

    def record(self, peer: PeerId, model_class: str | None = None) -> Record:
        """Return a peer's record in one model class, or over all of them."""
        faults = int(peer in self.proved)
        if model_class is not None:
            found = self.current.get((model_class, peer), Record())
            catches = self.catches.get((family(model_class), peer), 0)
            return msgspec.structs.replace(found, faults=faults, catches=catches)
        agreed = contradicted = milli = own = 0
        for (_, other), record in self.current.items():
            if other == peer:
                agreed += record.agreed
                contradicted += record.contradicted
                milli, own = max(milli, record.milli), max(own, record.own)
        catches = max((n for key, n in self.catches.items() if key[1] == peer), default=0)
        return Record(agreed, contradicted, milli, faults, own, catches)

    def peers(self) -> list[PeerId]:
        """Return all peers with a record or a proved fault, sorted."""
        return sorted({peer for _, peer in self.current} | set(self.proved))

    def served(self, peer: PeerId, model_class: str, issued_ms: int = 0) -> bool:
        """Whether a peer's claims and votes count in an own job published at ``issued_ms``."""
        return peer not in self.proved and (
            rule.served(self.current.get((model_class, peer), Record()))
            or issued_ms >= self.caught.get(peer, 0) + rule.SERVED_AGAIN_MS
        )

    def voids(self, voters: Collection[PeerId], issued_ms: int) -> bool:
        """Whether all ``voters`` of a result were caught since its job was published."""
        return bool(voters) and all(
            peer in self.proved or self.caught.get(peer, -1) >= issued_ms for peer in voters
        )

    def probation(self) -> frozenset[PeerId]:
        """Return the peers that were ever caught, in any class."""
        records = self.current.items()
        return frozenset(self.caught).union(key[1] for key, one in records if one.contradicted)

    def gate(self, model_class: str, checks: int) -> rule.Gate:
        """Return the gate of a task in which a volunteer with ``checks`` is trusted."""
        probation, records = self.probation(), self.current.items()
        earned = {
            p for (of, p), one in records if of == model_class and rule.is_trusted(one, checks)
        }
        return rule.Gate(probation, self.own_machines() | (earned - probation))

    def own_machines(self) -> frozenset[PeerId]:
        """Return the owner's keys, whose vote suffices without checks until they are caught."""
        keys = self.workers if self.own_gpu is None else self.workers | {self.own_gpu}
        return keys.difference(self.caught, self.proved)

    def note_visitors(self, peers: Iterable[PeerId], model_class: str) -> None:
        """Keep these visitors from trust in snapshots, so that volunteers second their votes."""
        self.visitors.update((peer, True) for peer in peers if (model_class, peer) in self.current)

    def catch(self, job: JobId, peers: Iterable[PeerId], wall_ms: int) -> tuple[RecordRow, ...]:
        """Note when ``job`` first caught these peers; return the rows that store it.

        They lose their checks in every class of its family.
        """
        name, rows = self.classes[job], []
        for peer in peers:
            if not self._caught_during(job, peer):
                self.caught[peer] = max(wall_ms, self.latest_ms)  # the clock may have gone back
                self.catches[family(name), peer] = self.catches.get((family(name), peer), 0) + 1
                for other in sorted({name, *(key[0] for key in self.current if key[1] == peer)}):
                    if family(other) == family(name):
                        total = self.totals.get((other, peer), Record())
                        self.totals[other, peer] = msgspec.structs.replace(total, milli=0, own=0)
                        rows.append(self._row(other, peer))
                    self._refold(other, peer)
        return tuple(rows)

    def _row(self, name: str, peer: PeerId) -> RecordRow:
        caught = self.caught.get(peer, 0), self.catches.get((family(name), peer), 0)
        return RecordRow(name, peer, self.totals[name, peer], *caught)

    def _caught_during(self, job: JobId, peer: PeerId) -> bool:
        return self.caught.get(peer, -1) >= self.issued[job]

    def _moved(self, record: Record, job: JobId, peer: PeerId, kinds: Iterable[str]) -> Record:
        """Apply updates of a job. It earns no checks for a peer that was caught while it ran."""
        void = self._caught_during(job, peer)
        for kind in kinds:
            record = rule.moved(record, "matched" if void and kind in rule.PASSED else kind)
        return record

    def restore(self, row: RecordRow) -> None:
        """Restore a stored total."""
        self.totals[row.model_class, row.peer] = row.record
        self.current[row.model_class, row.peer] = row.record
        if row.caught_ms > self.caught.get(row.peer, 0):
            self.caught[row.peer] = row.caught_ms
        if row.catches > self.catches.get(key := (family(row.model_class), row.peer), 0):
            self.catches[key] = row.catches

    def open(self, job: JobId, model_class: str, issued_ms: int = 0) -> None:
        """Start collecting the updates of an own job."""
        self.classes[job], self.issued[job] = model_class, issued_ms
        self.latest_ms = max(self.latest_ms, issued_ms)
        self.updates.setdefault(job, {})

    def apply(self, job: JobId, rows: list[ReputationUpdate]) -> None:
        """Apply updates. Each replaces any earlier one of its (unit, peer)."""
        name = self.classes[job]
        self.version += any(row.kind != "matched" for row in rows)
        for row in rows:
            mine = self.updates[job].setdefault(row.peer, {})
            fresh = row.unit not in mine and row.kind
            if row.kind:
                mine[row.unit] = row.kind
            else:
                mine.pop(row.unit, None)
            if fresh and not self._updated_later(job, row.peer):
                before = self.current.get((name, row.peer), Record())
                self.current[name, row.peer] = self._moved(before, job, row.peer, [row.kind])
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
                record = self._moved(record, job, peer, updates.get(peer, {}).values())
        self.current[name, peer] = record

    def end(self, job: JobId) -> list[RecordRow]:
        """Add an ended job's updates to the totals, and return the changed totals."""
        name = self.classes.pop(job, None)
        updates = self.updates.pop(job, {})
        rows = []
        if name is not None:
            for peer in sorted(updates):
                record = self.totals.get((name, peer), Record())
                record = self._moved(record, job, peer, updates[peer].values())
                self.totals[name, peer] = record
                self._refold(name, peer)
                rows.append(self._row(name, peer))
        self.issued.pop(job, None)
        self.version += 1
        return rows

    def drop(self, job: JobId) -> None:
        """Discard the updates of a job that the totals already include."""
        name = self.classes.pop(job, None)
        self.issued.pop(job, None)
        for peer in self.updates.pop(job, {}):
            if name is not None:
                self._refold(name, peer)

    def prove(self, peer: PeerId, fault: str) -> bool:
        """Record a proved fault; return whether it is the peer's first."""
        if peer in self.proved:
            return False
        self.proved[peer] = fault
        return True

    def listed(self, model_class: str) -> tuple[PeerChecks, ...]:
        """Return the records of the latest trust snapshot."""
        pages = self.signed.get(model_class, ())
        return tuple(one for page in pages for one in page.snapshot.records)

    def snapshot(self, model_class: str) -> tuple[PeerChecks, ...]:
        """Return the records of a trust snapshot: by page, the most checks first, then by key."""
        most, doubtful = rule.OWN_CHECKS - 1, self.probation().union(self.visitors)
        checks = {
            peer: min(record.checks, most if peer in doubtful else OWN_MACHINE_CHECKS - 1)
            for (name, peer), record in self.current.items()
            if name == model_class and record.checks and peer not in self.proved
        } | dict.fromkeys(self.own_machines(), OWN_MACHINE_CHECKS)
        known = [PeerChecks(*one) for one in checks.items()]
        known.sort(key=lambda one: (-one.checks, one.peer))
        pages = pages_of(known)[:SNAPSHOT_PAGES_MAX]
        return tuple(one for page in pages for one in sorted(page, key=lambda each: each.peer))


def pages_of(records: Sequence[PeerChecks]) -> list[tuple[PeerChecks, ...]]:
    """Cut records into the pages of a snapshot. Without any, there is one empty page."""
    starts = range(0, len(records) or 1, SNAPSHOT_PEERS_MAX)
    return [tuple(records[at : at + SNAPSHOT_PEERS_MAX]) for at in starts]
