"""Pull-based repair of messages lost by gossip or by a broken connection.

Peers periodically exchange summaries of the jobs and frames they hold, and reply with what the
other lacks. A small request can cause a large reply, so the same request is answered at most every
half second.
"""

from collections.abc import Collection

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, Send
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.state.job.frames import DELIVERY_FRAMES_MAX, REPLY_FRAMES_MAX
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.job_registry import JOBS_MAX, JobRegistry
from p2pfleet.core.wire.messages import Deliver, Follow, JobsSummary

ANSWER_EVERY_MS = 500
ENDED_TOLD = 64
SUBJECTS = 16
BEYOND_ROOM = 16
"""The manifests of each kind that a peer is offered although its table is full."""
_JOBS = b""
_FOLLOW = b"follow"


class Repair(msgspec.Struct):
    """When each peer was last answered on a subject: a job's shard, or the list of jobs.

    ``offered`` is each peer's position in the rotation of manifests.
    """

    answered: dict[tuple[PeerId, bytes], Millis] = {}
    offered: dict[PeerId, int] = {}

    def forget(self, peer: PeerId) -> None:
        """Forget a peer that has disconnected."""
        self.answered = {key: at for key, at in self.answered.items() if key[0] != peer}
        self.offered.pop(peer, None)

    def forget_job(self, job: JobId) -> None:
        """Forget a job that has ended."""
        self.answered = {key: at for key, at in self.answered.items() if key[1][: len(job)] != job}

    def _due(self, peer: PeerId, subject: bytes, now: Millis) -> bool:
        last = self.answered.get((peer, subject))
        if last is not None and now - last < ANSWER_EVERY_MS:
            return False
        self.answered[peer, subject] = now
        return True

    @staticmethod
    def known_jobs(registry: JobRegistry) -> JobsSummary:
        """List the open jobs and the last ended ones; older closures are sent on request."""
        awaiting, ended = registry.awaiting_closure(), list(registry.ended)[-ENDED_TOLD:]
        return JobsSummary(tuple(sorted(awaiting)[:JOBS_MAX]), tuple(sorted({*ended} - awaiting)))

    def answer_jobs(
        self, registry: JobRegistry, theirs: ev.JobsSummaryReceived, now: Millis
    ) -> list[Effect]:
        """Send the manifests that a peer lacks, and the closures of jobs that it thinks open.

        Jobs go first that this node takes part in or has from their publisher. A peer that has
        little room is offered a few of these and of the others, in rotation.
        """
        peer = theirs.peer
        if not self._due(peer, _JOBS, now):
            return []
        known = {*theirs.open, *theirs.closed}
        first: list[Job] = []
        others: list[Job] = []
        for job_id, job in sorted(
            registry.open.items(), key=lambda o: (o[1].manifest.issued_ms, o[0])
        ):
            if not (job_id in known or job_id in registry.withheld or job.expired):
                vouched = job.joined or registry.sources.get(job_id) == job.manifest.publisher
                (first if vouched else others).append(job)
        most = max(0, JOBS_MAX - len(theirs.open)) + BEYOND_ROOM
        effects: list[Effect] = []
        for jobs in (first, others):
            start = self.offered.get(peer, 0) % len(jobs) if len(jobs) > most else 0
            offered = (jobs[start:] + jobs[:start])[:most]
            effects.extend(Send((peer,), Deliver(job.sealed.sealed)) for job in offered)
        if max(len(first), len(others)) > most:
            self.offered[peer] = self.offered.get(peer, 0) + most
        for job_id in sorted(set(theirs.open)):
            if (closure := registry.closure(job_id)) is not None:
                effects.append(Send((peer,), Deliver(closure)))
        return effects

    def answer_follow(
        self, job: Job, peer: PeerId, request: Follow, authors: Collection[PeerId], now: Millis
    ) -> list[Effect]:
        """Send the frames of ``authors`` that arrived before the peer began to follow them."""
        if not authors or not self._due(peer, job.id + _FOLLOW, now):
            return []
        log = job.logs[request.shard]
        others = {author for author, _ in log.next}.difference(authors)
        return [*log.missing(peer, request.positions, without=others)]

    def answer_frames(
        self, registry: JobRegistry, theirs: ev.FramesSummaryReceived, now: Millis
    ) -> list[Effect]:
        """Answer a peer's summary of a shard.

        Send the requested frames, a newer trust snapshot, and this node's summary if the peer is
        new in the shard. For an ended job send the closure, and for an unknown one the known jobs.
        """
        peer, job_id, shard, serving = theirs.peer, theirs.job, theirs.shard, theirs.serving
        job = registry.open.get(job_id)
        if job is not None and shard >= job.manifest.shards:
            return [Report(peer, Reject("the summary names a shard that the job does not have"))]
        if (
            job is not None
            and peer == job.manifest.publisher
            and theirs.direct
            and not theirs.whole
        ):
            job.aggregator.direct[shard] = frozenset(theirs.direct)
        subject = _JOBS if job is None else job_id + bytes([shard % SUBJECTS])
        if not self._due(peer, subject, now):
            return []
        if job is not None:
            effects: list[Effect] = []
            news = (
                job.participants.join(peer, shard)
                if serving
                else job.participants.kept_by(peer, shard)
            )
            if news and job.joined and (job.takes(shard) or shard in job.logs):
                effects.extend(job.frame_sync.tell(job, peer, shard, now, whole=False))
            if job.settlement.snapshot_number > theirs.snapshot:
                effects.extend(Send((peer,), Deliver(page.sealed)) for page in job.snapshots)
            if shard not in job.logs or not serving:  # a peer that has left wants no frames
                return effects
            delivery = peer == job.manifest.publisher and job.shards.overdue_ms
            most = DELIVERY_FRAMES_MAX if delivery else REPLY_FRAMES_MAX
            only, without = None if theirs.whole else job.shards.me, frozenset(theirs.direct)
            return [*effects, *job.logs[shard].missing(peer, theirs.positions, only, without, most)]
        if (closure := registry.closure(job_id)) is not None:
            return [Send((peer,), Deliver(closure))]
        if registry.knows(job_id):
            return []
        # Telling the peer what we know makes it send the manifest that we lack.
        return [Send((peer,), self.known_jobs(registry))]
