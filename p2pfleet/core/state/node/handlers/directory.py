"""Handle jobs records, from which a publisher that lost its data can recover its jobs."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.node.state import NodeState


def on_jobs_record(node: NodeState, event: ev.JobsRecordReceived, now: Millis) -> list[Effect]:
    """Take in a jobs record; if the own one lists unknown jobs, ask the peers for them."""
    publisher = event.record.record.publisher
    if not node.restored:
        node.directory.restored(event.record)
        return []
    here, open_here = node.membership.present(), bool(node.jobs_of(publisher))
    effects = node.directory.received(
        event.source, event.record, node.membership.terms, here, open_here, now, node.wall_ms(now)
    )
    unknown = [job for job in node.directory.named if not node.registry.knows(job)]
    if publisher == node.me and unknown:
        effects += node.broadcast(node.repair.known_jobs(node.registry))
    return effects


def on_jobs_wanted(node: NodeState, event: ev.JobsWanted, now: Millis) -> list[Effect]:
    node.directory.wanted = True
    return node.broadcast(node.repair.known_jobs(node.registry))


def due(node: NodeState, now: Millis) -> list[Effect]:
    """Sign the own jobs record and republish records, where that is due."""
    own = [(job.id, job.manifest) for job in node.jobs.values() if job.own]
    wall_ms, terms = node.wall_ms(now), node.membership.terms
    effects = node.directory.sign(terms, own, node.registry.tombstones, now, wall_ms)

    def keeps_for(publisher: PeerId) -> bool:
        return any(job.custody.copies.mine for job in node.jobs_of(publisher))

    open_of = {job.manifest.publisher for job in node.jobs.values()}.__contains__
    agreed_ms = node.agreed_ms(now)
    return effects + node.directory.due(node.membership.here, keeps_for, open_of, now, agreed_ms)
