"""Handle the halt of a job, at its publisher and at the nodes that hold its results."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node import collecting, gateway
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import FramesSummary


def on_requested(node: NodeState, event: ev.HaltRequested, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None or job.collection is not None:
        return []
    node.parts.resting.discard(job.id)
    effects = collecting.begin(node, job, now) + job.publisher.judge.halt(job.settlement)
    return effects + advance(node, job, now)


def on_received(node: NodeState, event: ev.HaltReceived, now: Millis) -> list[Effect]:
    """Stop working, and list the frames for the publisher. A host passes the Halt on."""
    job, peer = node.jobs.get(event.job), event.peer
    if not node.membership.here(peer) or (job is not None and job.own):
        return []
    if job is None:  # the publisher waits for a host's answer
        nothing = FramesSummary(event.job, (), serving=False, whole=False)
        return (
            [Send((peer,), nothing)] if node.is_host and event.job not in node.registry.kept else []
        )
    from_publisher = peer == job.manifest.publisher
    if not (from_publisher or peer in job.participants.hosts):
        return []
    effects: list[Effect] = []
    if job.hosting and not job.halted:
        others = tuple(one for one in node.membership.present() if one != job.manifest.publisher)
        effects += collecting.tell(node, job, others)
    if from_publisher or not job.halted:
        job.halted_by = peer
    effects += advance(node, job, now)
    return effects + list_frames(node, job) if from_publisher else effects


def list_frames(node: NodeState, job: Job) -> list[Effect]:
    """Tell the publisher which frames are here, and first which of their authors are visitors."""
    effects = [] if job.visitors is None else gateway.introduce(node, job, job.visitors)
    shards = range(job.manifest.shards) if job.hosting else sorted(job.logs) or [0]
    to = (job.manifest.publisher,)
    return [*effects, *(Send(to, job.summary(shard, whole=False)) for shard in shards)]


def greet(node: NodeState, job: Job, peer: PeerId) -> list[Effect]:
    """Repeat a Halt on a new connection, and forget one that ``peer`` has sent on the last.

    A publisher that was restored from a backup may know nothing of it, and would wait for ever.
    """
    if peer in (job.halted_by, job.manifest.publisher):
        job.halted_by = None
    return collecting.tell(node, job, (peer,)) if job.halted and job.oversees else []


def on_summary(node: NodeState, event: ev.FramesSummaryReceived, now: Millis) -> list[Effect]:
    """As the publisher, note what a peer holds. As a host, halt a volunteer that came late."""
    job = node.jobs.get(event.job)
    if job is None or not job.halted or event.shard >= job.manifest.shards:
        return []
    if job.collection is not None:
        job.collection.summaries.setdefault(event.peer, {})[event.shard] = event.positions
        if event.peer in job.participants.hosts:
            job.collection.answered_at = now
        return advance(node, job, now)
    is_volunteer = event.peer not in (job.manifest.publisher, *job.participants.hosts)
    return collecting.tell(node, job, (event.peer,)) if job.hosting and is_volunteer else []
