"""Handle blob events: opening a job's model and table, fetches and storage challenges."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Digest, Millis
from p2pfleet.core.model.needs import DRAFTS
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.state.job.aggregator import FED_SHARDS_MAX
from p2pfleet.core.state.job.private import Private
from p2pfleet.core.state.node.handlers import abandoned, models, shards
from p2pfleet.core.state.node.handlers.advance import advance, open_next, release
from p2pfleet.core.state.node.handlers.jobs import end, must_keep
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.volunteer.volunteer import LISTEN_MS
from p2pfleet.core.wire.messages import Leaving


def on_opened(node: NodeState, event: ev.JobOpened, now: Millis) -> list[Effect]:
    job_id = event.job
    job = node.jobs.get(job_id)
    if job is not None and job.publisher is not None:
        job.publisher.judge.executions.job_opened(event.slots or 1)
        return advance(node, job, now)
    if job is not None:
        node.openings.end(job.manifest.publisher, job_id)
    if job is None or job.volunteer is None:
        return []
    job.skipped = job.no_room = ""
    fitting = node.slots if event.slots is None else event.slots
    job.volunteer.slots = neighbours.slots_for(job.manifest, fitting)
    job.volunteer.extra_threads = job.volunteer.slots * (event.threads - 1)
    effects = job.volunteer.opened_job(job.settlement, now, node.sources(job))
    effects.extend(models.make_room(node, job, now))
    if not job.joined:
        return effects
    if job.manifest.shards > 1:
        shards.choose(job, now)
        node.targets_at = now
    effects.extend(job.frame_sync.introduce(job, node.membership.present(), now))
    effects.extend(advance(node, job, now))
    node.openings.forgive(job.manifest.publisher)
    for other in node.jobs_of(job.manifest.publisher):  # they may have waited for this one
        if other.waits_to_open:
            effects.extend(advance(node, other, now))
    return effects + open_next(node, now)


def on_slots(node: NodeState, event: ev.SlotsChanged, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.volunteer is None or not job.volunteer.open:
        return []
    job.volunteer.set_slots(neighbours.slots_for(job.manifest, event.slots), event.gpus)
    job.skipped = event.skipped
    return advance(node, job, now)


def on_unavailable(node: NodeState, event: ev.JobUnavailable, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is not None and job.publisher is not None:
        effects = job.publisher.judge.not_opened(job.settlement, event.reason)
        return effects + advance(node, job, now)
    if job is not None:
        node.openings.end(job.manifest.publisher, job.id)
        node.openings.fail(job.manifest.publisher, now)
    if job is None or job.volunteer is None:
        return []
    job.reason = event.reason
    has_results = not job.hosting and must_keep(node, job)  # a refusal would delete them
    if event.final and not node.registry.rejudged.pop(job.id, False) and not has_results:
        node.registry.refused[job.id] = True
        return end(node, job, "refused", None, now) + open_next(node, now)
    if job.volunteer.open:
        return models.suspend(node, job, event.reason, now)
    job.volunteer.not_opened(now, job.away_since is not None)
    # Without the unpinning, what did arrive would stay outside every share.
    return [models.unpin(job), *open_next(node, now)]


def on_inputs_known(node: NodeState, event: ev.InputsKnown, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None:
        return []
    job.needs, job.options = event.needs, event.options
    job.settlement.drafting = DRAFTS in event.needs
    if job.settlement.drafting and job.volunteer is not None:
        # A unit that is claimed before its draft is heard of would be generated a second time.
        job.volunteer.listens_until = Millis(now + LISTEN_MS)
        # Keys and budgets follow claims, and a job with shards is long enough to earn allowance.
        terms = job.manifest
        plain = event.chosen is None and terms.effort.budget is None and terms.shards == 1
        job.volunteer.starts_early, job.volunteer.batch = plain, event.options.batch
    if job.publisher is not None:
        job.publisher.judge.learn(job.settlement, event.options, event.needs)
    if event.chosen is not None:
        job.private = job.private or Private()
        job.private.opened(event.chosen, event.delegate, own=job.publisher is not None)
    job.readers.batch = event.options.batch
    deferred = job.manifest.shards <= FED_SHARDS_MAX or bool(job.participants.hosts)
    job.custody.copies.weights = frozenset(blob.sha256 for blob in event.options.weights)
    job.custody.inputs_known(job.manifest, event.packs, now, deferred)
    return advance(node, job, now)


def on_leaving(node: NodeState, event: ev.PublisherLeaving, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or event.peer != job.manifest.publisher:
        return []
    if told := release(node, job, now):  # the publisher repeats this event until it may leave
        return told
    if job.own and job.custody.table.host_has_inputs(node.membership.here):
        return []
    job.custody.repair.pacing.leaves(now)
    peers = node.membership.candidates()
    if job.own and peers and job.custody.repair.pacing.announces(now):
        return [Send(peers, Leaving(job.id))]
    return abandoned.free_custody(node, job, now)


def on_challenge_answered(
    node: NodeState, event: ev.ChallengeAnswered, now: Millis
) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is not None:
        node.parts.resting.discard(job.id)
        job.custody.challenged(event.digest, event.peer, event.verdict, now, job.own)
    return []


def on_blob_failed(node: NodeState, event: ev.BlobFailed, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None:
        return []
    away = job.away_since is not None
    job.write(job.custody.copies.not_fetched(Digest(event.ref.sha256), now, away), now)
    if job.archive is not None:
        job.archive.not_fetched(Digest(event.ref.sha256), now)
    if job.publisher is not None:
        job.publisher.failed(event.ref, now, node.membership.here)
    return []
