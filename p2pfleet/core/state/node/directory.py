"""Jobs records (a publisher's signed list of open jobs): this node's own, and cached ones.

The node signs a new record when its set of open jobs changes. It keeps another publisher's record
while one of that publisher's jobs is open, republishes it in the DHT during the publisher's
absence, and hands it back on reconnection, in case the publisher lost its data folder.
"""

from collections.abc import Callable, Iterable

import msgspec

from p2pfleet.core.effects import (
    Effect,
    ForgetJobsRecord,
    PublishRecord,
    Report,
    SaveJobsRecord,
    Send,
    Sign,
)
from p2pfleet.core.errors import Accept, Ignore
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.job import MAX_EXPIRY_MS
from p2pfleet.core.model.network import CLOCK_SKEW_MS, NetworkTerms
from p2pfleet.core.rules.jobs_record import judge_jobs_record, newest
from p2pfleet.core.wire.messages import JOBS_RECORD_MAX, Deliver, JobsRecord, Manifest, OwnJob
from p2pfleet.core.wire.verified import VerifiedJobsRecord

SIGN_MS = 1_000
PUT_MS = 600_000
PUT_SOON_MS = 20_000
TOLD = 8


class Directory(msgspec.Struct):
    """The newest jobs record of each publisher.

    Attributes:
        named: The jobs that this node's own records list, with their expiry.
        wanted: Whether the user has asked to recover all own jobs.
        sign_at: When to sign the own record.
        put_at: When to put each record into the DHT again.
    """

    me: PeerId
    records: dict[PeerId, VerifiedJobsRecord] = {}
    named: dict[JobId, int] = {}
    wanted: bool = False
    sign_at: Millis | None = None
    put_at: dict[PeerId, Millis] = {}

    def wants(self, job: JobId) -> bool:
        """Whether to recover an own job whose manifest a peer has sent."""
        return self.wanted or job in self.named

    def changed(self, now: Millis) -> None:
        """Schedule a new own record, because the own jobs or the clock have changed."""
        if self.sign_at is None:
            self.sign_at = Millis(now + SIGN_MS)

    def sign(
        self, terms: NetworkTerms, own: Iterable[tuple[JobId, Manifest]], ended: Iterable[JobId],
        now: Millis, wall_ms: int,
    ) -> list[Effect]:  # fmt: skip
        """Sign the own record if it is due and the open jobs have changed.

        Jobs of an earlier record that are unknown here, as in a new data folder, stay in it.
        """
        if self.sign_at is None or self.sign_at > now:
            return []
        self.sign_at = None
        over = set(ended)
        jobs = {job: until for job, until in self.named.items() if until > wall_ms}
        jobs.update((job, manifest.expires_ms) for job, manifest in own)
        for job in over:
            jobs.pop(job, None)
        longest = sorted(jobs.items(), key=lambda row: (-row[1], row[0]))[:JOBS_RECORD_MAX]
        rows = tuple(OwnJob(*row) for row in sorted(longest))
        before = self.records.get(self.me)
        # Peers ignore a record that was signed while the clock was ahead.
        early = before is not None and before.record.issued_ms > wall_ms + CLOCK_SKEW_MS
        if rows == (() if before is None else before.record.jobs) and not early:
            return []
        lasts = [until for _, until in longest]
        sequence = wall_ms
        if before is not None:  # an empty one has to last as long as what it replaces
            lasts.append(before.record.expires_ms)
            sequence = max(wall_ms, before.record.sequence + 1)
        expires = min(wall_ms + MAX_EXPIRY_MS, max([*lasts, wall_ms + 1]))
        return [Sign(JobsRecord(terms.id, self.me, sequence, wall_ms, expires, rows))]

    def received(
        self, source: PeerId, verified: VerifiedJobsRecord, terms: NetworkTerms,
        here: tuple[PeerId, ...], open_here: bool, now: Millis, wall_ms: int,
    ) -> list[Effect]:  # fmt: skip
        """Judge and store a record; ``open_here`` says that its publisher has a job open here."""
        record, own = verified.record, source == self.me
        verdict = judge_jobs_record(record, terms, wall_ms)
        if (
            isinstance(verdict, Accept)
            and not own
            and not open_here
            and record.publisher != self.me
        ):
            verdict = Ignore("no job of this publisher's is open here")
        if not isinstance(verdict, Accept):
            return [] if own else [Report(source, verdict)]
        if record.publisher == self.me:
            fresh = {row.job: row.expires_ms for row in record.jobs if row.job not in self.named}
            self.named.update(fresh)
            if fresh:
                self.changed(now)  # even an older record may list further jobs
        before = self.records.get(record.publisher)
        if before is not None and newest((before.record, record)) == 0:
            return []
        self.records[record.publisher] = verified
        effects: list[Effect] = [SaveJobsRecord(verified.sealed)]
        mine = record.publisher == self.me
        self.put_at[record.publisher] = Millis(now + (PUT_MS if mine else PUT_SOON_MS))
        if mine:
            effects.append(PublishRecord(verified.sealed))
            others = tuple(peer for peer in here if peer != source)
            if others:
                effects.append(Send(others, Deliver(verified.sealed)))
        return effects

    def restored(self, verified: VerifiedJobsRecord) -> None:
        """Take in a record from the store."""
        record = verified.record
        self.records[record.publisher] = verified
        if record.publisher == self.me:
            self.named.update((row.job, row.expires_ms) for row in record.jobs)

    def greet(self, peer: PeerId) -> list[Effect]:
        """Send a new peer its own record, this node's, and a few others."""
        first = [one for one in (peer, self.me) if one in self.records]
        others = [one for one in list(self.records)[-TOLD:] if one not in first]
        return [Send((peer,), Deliver(self.records[one].sealed)) for one in (*first, *others)]

    def due(
        self, here: Callable[[PeerId], bool], keeps: Callable[[PeerId], bool],
        open_of: Callable[[PeerId], bool], now: Millis, wall_ms: int,
    ) -> list[Effect]:  # fmt: skip
        """Republish the records that are due, and drop expired ones and those without an open job.

        Another's record is republished only while that publisher is away and this node ``keeps``
        blobs for it.
        """
        effects: list[Effect] = []
        for publisher in list(self.records):
            record = self.records[publisher].record
            gone = publisher != self.me and not open_of(publisher)
            if gone or record.expires_ms < wall_ms:
                del self.records[publisher]
                self.put_at.pop(publisher, None)
                effects.append(ForgetJobsRecord(publisher))
                continue
            if self.put_at.setdefault(publisher, Millis(now + PUT_SOON_MS)) > now:
                continue
            self.put_at[publisher] = Millis(now + PUT_MS)
            if publisher == self.me or (keeps(publisher) and not here(publisher)):
                effects.append(PublishRecord(self.records[publisher].sealed))
        return effects

    def deadline(self) -> Millis | None:
        """Return when the next record is to be signed or republished."""
        times = self.put_at.values()
        return min(times if self.sign_at is None else [self.sign_at, *times], default=None)
