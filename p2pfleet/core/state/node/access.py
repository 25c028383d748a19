"""Decide who may read a row: the one rule that every server of blobs asks.

A blob goes to nobody unless a rule here names the peer, so the data of an ended or unknown job
stays where it is. Whoever gets a row is named in a signed frame: a volunteer in its own claim, and
a keeper or proxy in a Gave of the node that served it (``protocol/readers.md``).
"""

from collections.abc import Sequence
from enum import IntEnum
from functools import partial
from typing import Literal

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, SendFrames
from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId, cid_sha256
from p2pfleet.core.rules.shards import reporters
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.parts import is_wanted
from p2pfleet.core.state.node.rounds import counts, custody_context
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.voting.unit_states import DECIDED
from p2pfleet.core.wire.messages import Gave

RECORD_MS = 5_000
"""A Gave that nobody waits for rides with other entries, for at most so long."""

InputRight = Literal["given", "claimed", "unheard", "refused"]
"""An input was *given* to a peer, or will be once it asks, or may be when its claim arrives."""


class Right(IntEnum):
    """A peer's right to a whole blob. That of a ``NEW`` keeper has yet to be recorded."""

    NONE = 0
    NEW = 1
    HELD = 2


# ---- whole blobs: models, packs and outputs ---------------------------------------------------


def right(node: NodeState, peer: PeerId, digest: Digest, public: bool, now: Millis) -> Right:
    """Return a peer's right to a blob; ``public`` if it is another publisher's model or table.

    A voter can name any blob as its output. So a pack follows only the rule for packs, and an
    output needs the consent of every job that has it.
    """
    if not node.restored or _is_banned(node, peer):
        return Right.NONE
    jobs = node.jobs.values()
    if any(job.own and _is_model_or_table(job, digest) for job in jobs):
        return Right.HELD
    if packing := [job for job in jobs if _has_pack(job, digest)]:
        return max(_pack_right(node, job, peer, digest, now) for job in packing)
    if public and not any(_computed(job, digest) for job in jobs):
        return Right.HELD
    having = [job for job in jobs if _has_output(job, digest)]
    if any(peer == job.manifest.publisher for job in having):
        return Right.HELD
    return min((_output_right(node, job, peer, digest) for job in having), default=Right.NONE)


def on_given(node: NodeState, event: ev.BlobGiven, now: Millis) -> list[Effect]:
    """Record a new keeper of a blob. Other keepers of a pack learn at once whom they may serve."""
    peer, digest = event.peer, event.digest
    for job in node.jobs.values():
        is_pack = _has_pack(job, digest)
        if (is_pack or _has_output(job, digest)) and job.custody.table.give(digest, node.me, peer):
            job.write([Gave(peer, (digest,), ())], now, 0 if is_pack else RECORD_MS)
    return []


def _is_banned(node: NodeState, peer: PeerId) -> bool:
    return (
        node.is_host
        and node.ban_lists.applied is not None
        and peer in node.ban_lists.applied.volunteers
    )


def _is_model_or_table(job: Job, digest: Digest) -> bool:
    named = map(cid_sha256, (job.manifest.model, job.manifest.table))
    return digest in named or digest in job.custody.copies.weights


def _is_store(job: Job, peer: PeerId) -> bool:
    return peer == job.manifest.publisher or peer in job.participants.hosts


def _has_pack(job: Job, digest: Digest) -> bool:
    return digest in job.custody.table.packs and (
        job.oversees or job.custody.copies.is_here(digest)
    )


def _pack_right(node: NodeState, job: Job, peer: PeerId, digest: Digest, now: Millis) -> Right:
    custody = job.custody
    if _is_store(job, peer) or custody.table.was_given(digest, peer, partial(_is_store, job)):
        return Right.HELD
    context = custody_context(job, node.round_context(job), now)
    return Right(not job.hosting and custody.repair.may_keep(custody.table, peer, digest, context))


def _has_output(job: Job, digest: Digest) -> bool:
    if job.archive is not None and job.archive.known.has(digest):
        return job.archive.may_be_here(digest)
    return bool(_computed(job, digest)) or job.custody.copies.is_here(digest)


def _computed(job: Job, digest: Digest) -> Sequence[int]:
    """Return the units for which this node or one of its visitors has computed an output."""
    volunteer = job.volunteer or job.retired
    own = () if volunteer is None else volunteer.answers.outputs.get(digest, ())
    return (*own, *(() if job.visitors is None else job.visitors.outputs.get(digest, ())))


def _output_right(node: NodeState, job: Job, peer: PeerId, digest: Digest) -> Right:
    """A commitment does not entitle a peer: it could fetch the bytes, and commit to them anew."""
    settlement, table = job.settlement, job.custody.table
    if job.archive is not None:
        is_running = any(map(settlement.undecided, range(job.manifest.shards)))
        entitled = _is_store(job, peer) or (is_running and job.archive.is_entitled(peer, digest))
        return Right.HELD if entitled else Right.NONE
    # Of a copy only the first unit counts, since anybody can repeat a digest for another.
    numbers = _computed(job, digest) or table.outputs.get(digest, [])[:1]
    units = {number: settlement.unit(number) for number in numbers}
    voters = [one for n in units for one in units[n].votes if (n, one) not in job.readers.late]
    entitled_nodes = set(settlement.nodes_of(voters))
    if any(unit.holders(digest) for unit in units.values()):  # it has been revealed
        entitled_nodes.update(job.participants.hosts)
    if peer in entitled_nodes or table.was_given(digest, peer, entitled_nodes.__contains__):
        return Right.HELD
    if job.own or not table.lasting(settlement, digest) or not counts(job, node.reputations)(peer):
        return Right.NONE
    shards = map(settlement.shard, numbers)
    collects = any(peer in job.shards.aggregators(shard, lambda other: True) for shard in shards)
    return Right(collects or job.custody.repair.may_have(table, settlement, peer, digest))


# ---- the inputs of single units -----------------------------------------------------------------


def input_right(node: NodeState, job_id: JobId, peer: PeerId, unit: int, now: Millis) -> InputRight:
    """Return whether a peer may have a unit's input."""
    job = node.jobs.get(job_id)
    if job is None or not job.joined or job.deferred or _is_banned(node, peer):
        return "refused"
    if job.readers.is_given(peer, unit):
        return "given"
    if not (counts(job, node.reputations)(peer) and is_open(job, unit, now)):
        return "refused"
    if not (claimants := _claimants(node, job, peer, unit)):
        return "unheard"
    return "claimed" if _with_room(node, job, claimants, unit, now) else "refused"


def is_open(job: Job, number: int, now: Millis) -> bool:
    """Whether a unit may need a further vote. Only the publisher knows that of a decided one."""
    settlement, unit = job.settlement, job.settlement.units.get(number)
    if job.own:
        return unit is None or not unit.final
    decided = unit is not None and unit.state in DECIDED
    is_archived = job.archive is not None and not settlement.undecided(settlement.shard(number))
    return not (decided or is_archived) or is_wanted(job, now)


def on_inputs_asked(node: NodeState, event: ev.InputsAsked, now: Millis) -> list[Effect]:
    """Admit a peer to the inputs that it has claimed, in order, as far as its limit allows."""
    job, peer = node.jobs.get(event.job), event.peer
    shown: dict[SendFrames, bool] = {}
    for unit in event.units:
        if job is None or input_right(node, event.job, peer, unit, now) != "claimed":
            continue
        author = _with_room(node, job, _claimants(node, job, peer, unit), unit, now)[0]
        claim, shard = job.readers.claims[unit][author], job.settlement.shard(unit)
        claim.given_to += (peer,)
        job.readers.charge(author, unit, now)
        if job.settlement.gateways.get(author, author) != peer:
            job.write([Gave(peer, (), (unit,))], now, RECORD_MS)
        elif event.fetch:  # as its proxy, this node has to show the claim to the publisher
            life, end = claim.position.incarnation, claim.position.next_sequence
            publisher = job.manifest.publisher
            shown[SendFrames(publisher, job.id, author, life, end - 1, end, shard)] = True
    return [*shown]


def _claimants(node: NodeState, job: Job, peer: PeerId, unit: int) -> list[PeerId]:
    """Return the claimants for which a peer reads: itself, its visitors, or others as a proxy.

    A frame that follows a gap does not count, since it would never reach the publisher.
    """
    shard, gateways = job.settlement.shard(unit), job.settlement.gateways
    nodes = {
        author: gateways.get(author, author)
        for author, claim in sorted(job.readers.claims.get(unit, {}).items())
        if job.has_frames(shard, claim.position)
    }
    if peer in nodes.values():
        return [author for author, its in nodes.items() if its == peer]
    absent = [author for author, its in nodes.items() if not node.membership.here(its)]
    return absent if absent and _is_proxy(node, job, peer, shard) else []


def _with_room(
    node: NodeState, job: Job, authors: Sequence[PeerId], unit: int, now: Millis
) -> list[PeerId]:
    counted = filter(counts(job, node.reputations), authors)
    return [one for one in counted if job.readers.has_room(job.settlement, one, unit, now)]


def _is_proxy(node: NodeState, job: Job, peer: PeerId, shard: int) -> bool:
    """Whether a publisher without a host serves a volunteer the inputs of those it cannot reach."""
    if not job.own or node.connected_hosts():
        return False
    members = job.members_of(shard)
    ranked_first = peer in reporters(job.manifest.salt, shard, members)
    return ranked_first or (peer in members and peer in job.settlement.answered)
