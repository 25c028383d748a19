"""Collect an own job's results before its closure lets hosts and volunteers delete them.

A closure both stops the work and frees the data, so a job that ends early takes two steps. Its
publisher first **halts** it: volunteers stop, and everybody keeps what they have. The publisher
then fetches the votes and outputs, and audits them as usual. It signs the closure only when it has
caught up with the peers that hold results, and no certified unit is left unsettled. While they are
out of reach the job stays halted, at most until nobody has to keep them (``protocol/jobs.md``).
"""

from typing import NamedTuple

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.collection import Collection
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Halt

ASK_MS = 1_000
ANSWER_MS = 3 * ASK_MS
CONNECT_MS = 10_000
"""How long the holders may be out of reach before that is reported, as after a start."""
PATIENCE_MS = 10_000
"""Four rounds of summaries. That replaces the answer of a peer that gives none."""
QUIET_MS = 30_000
"""A host counts the votes of peers that the publisher has excluded, so its count may stay ahead."""
DESERTED_MS = 120_000
"""How long missing rows wait for the absent volunteers of an expired job, to be computed again."""

NO_HOST = "the project's host cannot be reached"
NO_ANSWER = "the project's host does not answer"
NO_VOLUNTEER = "none of the job's volunteers is connected"
NOT_ALL = "not all of the job's volunteers are connected"
UNDELIVERED = "no connected peer delivers their results"


class Uncollected(NamedTuple):
    """The units of an open own job that are not safe yet.

    Attributes:
        elsewhere: The finished ones that only other nodes hold, as far as this node has heard.
        at_stake: Those that would have to be computed again if the job ended now. Unless it is
            halted and its holders are within reach, any unsettled unit may be finished by then.
    """

    elsewhere: int
    at_stake: int


def out_of_reach(node: NodeState, job: Job) -> str:
    """Return why this node cannot learn which results others hold; empty if it can."""
    if node.consent.hosts:
        is_unanswered = job.collection is not None and job.collection.is_unanswered
        return NO_HOST if not node.connected_hosts() else NO_ANSWER if is_unanswered else ""
    volunteers = {peer for log in job.logs.values() for peer in log.entries} - {node.me}
    if volunteers and not _holders(node, job):
        return NO_VOLUNTEER
    # After weeks, the first volunteer that connects may have missed most votes.
    settlement = job.settlement
    absent = volunteers.difference(_holders(node, job), settlement.gateways, settlement.excluded)
    return NOT_ALL if job.expired and absent and not settlement.count("certified") else ""


def uncollected(node: NodeState, job: Job) -> Uncollected:
    """Count the units of an own job that are not safe yet."""
    assert job.publisher is not None
    settlement, finished = job.settlement, max(_decided(job), _decided_at_hosts(node, job))
    awaited = min(sum(map(len, job.publisher.wanted.values())), settlement.count("certified"))
    most = finished if job.halted and not out_of_reach(node, job) else job.manifest.units
    final = settlement.count("settled") + settlement.count("failed")
    return Uncollected(finished - _decided(job) + awaited, most - final)


def begin(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Halt an own job."""
    job.halted_by, job.collection = node.me, Collection(now, now, now, Millis(now + ASK_MS))
    return tell(node, job, node.membership.present())


def tell(node: NodeState, job: Job, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send a Halt to ``peers``."""
    return [Send(peers, Halt(job.id))] if peers else []


def advance(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Track the obstacles of a halted own job, and ask its holders for what they have."""
    state = job.collection
    assert state is not None
    if job.settlement.votes != state.votes:  # a summary from before may lack the rest of them
        state.votes, state.summaries = job.settlement.votes, {}
    has_had_time = now - max(state.since, state.answered_at or 0) >= PATIENCE_MS
    state.is_unanswered = (state.is_unanswered or has_had_time) and _awaits_hosts(node, job, now)
    reason = out_of_reach(node, job)
    if reason or job.deferred or any(map(job.frame_sync.behind, job.logs)):
        state.since = now
    if reason or _is_busy(job):
        state.busy_at = now
    if reason:
        state.obstacle = reason if now - state.reached_at >= CONNECT_MS else ""
    else:
        is_stuck = _only_lost_outputs_remain(job) or now - state.busy_at >= QUIET_MS
        state.reached_at, state.obstacle = now, UNDELIVERED if is_stuck else ""
    _note_desertion(node, job, state, now)
    if now < state.ask_at:
        return []
    state.ask_at = Millis(now + ASK_MS)
    asked = tuple(peer for peer in _holders(node, job) if not _has_all_of(job, peer))
    # A part whose votes wait at a host is asked about once: its answer will not change.
    return tell(node, job, tuple(p for p in asked if not (job.deferred and p in state.summaries)))


def _note_desertion(node: NodeState, job: Job, state: Collection, now: Millis) -> None:
    if node.consent.hosts or not (job.expired and node.membership.present()):
        state.alone_at = now
    state.is_deserted = now - max(state.reached_at, state.alone_at) >= DESERTED_MS


def is_complete(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether a halted job may be closed without losing a finished unit."""
    assert job.publisher is not None
    judge = job.publisher.judge
    if job.settlement.count("certified") or judge.outputs.checking or out_of_reach(node, job):
        return False
    if node.consent.hosts and job.expired_at is not None and now - job.expired_at < PATIENCE_MS:
        return False  # another host, or a volunteer with what this one lacks, may be connecting
    return _is_confirmed(node, job, now) or _has_waited(node, job, now)


def _is_confirmed(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether no answer is on its way, and each holder has listed only frames that are here."""
    counting = counts(job, node.reputations)
    for number in job.settlement.begun:
        if any(map(node.membership.here, job.settlement.flying(number, now, counting))):
            return False
    return all(_has_all_of(job, peer) for peer in _holders(node, job))


def _has_waited(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether the ordinary exchange of frames has had the time to bring all votes."""
    assert job.collection is not None
    if _awaits_hosts(node, job, now):
        return False
    if _decided_at_hosts(node, job) > _decided(job):
        return now - max(job.collection.since, job.settlement.active_at) >= QUIET_MS
    return now - job.collection.since >= PATIENCE_MS


def _awaits_hosts(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether the connected hosts owe an answer. One that hangs may hold any number of results."""
    assert job.collection is not None
    hosts, at = node.connected_hosts(), job.collection.answered_at
    if not hosts or (at is not None and now - at < ANSWER_MS):
        return False
    return not any(_has_all_of(job, one) for one in hosts)


def _has_all_of(job: Job, peer: PeerId) -> bool:
    """Whether ``peer`` has answered the Halt, and all frames that it listed are here."""
    assert job.collection is not None
    listed = job.collection.summaries.get(peer, {})
    if len(listed) < (job.manifest.shards if peer in job.participants.hosts else 1):
        return False
    return all(job.has_frames(shard, one) for shard, some in listed.items() for one in some)


def _holders(node: NodeState, job: Job) -> tuple[PeerId, ...]:
    """Return the connected hosts, and the connected peers that take part in the job."""
    return job.participants.others(node.membership.present())


def _decided(job: Job) -> int:
    return sum(job.settlement.decided.values())


def _decided_at_hosts(node: NodeState, job: Job) -> int:
    return job.manifest.units - min(node.parts.open_units(job.id), default=job.manifest.units)


def _is_busy(job: Job) -> bool:
    """Whether the certified units, if there are any, are on their way to being settled."""
    assert job.publisher is not None
    judge, waiting = job.publisher.judge, job.settlement.count("certified")
    return not waiting or bool(job.publisher.fetching or judge.busy or judge.settling.follows)


def _only_lost_outputs_remain(job: Job) -> bool:
    assert job.publisher is not None
    return 0 < job.settlement.count("certified") <= len(job.publisher.lost_units())
