"""One round of a job on one node: process changes until nothing more follows from them.

The publisher's round judges results; the volunteer's round commits and reveals. Both add entries to
the job's next frame and return effects.
"""

from collections.abc import Callable, Collection
from functools import partial

import msgspec

from p2pfleet.core.effects import Effect, SaveUnits
from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.rules.effort import until
from p2pfleet.core.state.job import archiving
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.private import PATIENCE_MS
from p2pfleet.core.state.node.trust_gate import follow_records, record_updates
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.replication.replicas import CustodyContext
from p2pfleet.core.state.volunteer.assignments import ExpectedWorkers
from p2pfleet.core.state.volunteer.selection import ClaimContext
from p2pfleet.core.state.voting import decision, drafts
from p2pfleet.core.state.voting.settlement import Counts, Outcome

ROUNDS_MAX = 64
LAST_WORD_MS = 2_000
OPENING_MS = 5_000
"""For so long after the first sight of a job, connected volunteers are expected to join it."""


class RoundContext(msgspec.Struct):
    """The node's view during one round of a job.

    Attributes:
        willing: The connected volunteers; ``volunteers`` counts those that share this node's work.
        room: Whether the custody quota allows so many more bytes.
        deadline_at: The job's deadline by the monotonic clock.
        visiting: This node's visitors whose tabs are ready.
    """

    reputations: ReputationTable
    present: Callable[[PeerId], bool]
    numeric_class: Callable[[PeerId], bytes]
    sources: Callable[[], tuple[PeerId, ...]]
    volunteers: Callable[[], int]
    paused: bool
    permission: Permission
    willing: tuple[PeerId, ...]
    room: Callable[[int], bool]
    cpu_share: Callable[[Millis], float]
    deadline_at: Millis | None
    wall_offset: int = 0
    visiting: Collection[PeerId] = ()


def counts(job: Job, reputations: ReputationTable) -> Callable[[PeerId], bool]:
    """Return a test of whether this node counts a peer's votes and claims in a job."""
    private, model_class = job.private, job.manifest.trust.model_class
    excluded, proved = job.settlement.excluded, reputations.proved

    def counting(peer: PeerId) -> bool:
        if peer in excluded or peer in proved:
            return False
        if private is not None and private.chosen and peer not in private.chosen:
            return False
        return job.publisher is None or reputations.served(
            peer, model_class, job.manifest.issued_ms
        )

    return counting


def rows(job: Job, outcome: Outcome) -> list[Effect]:
    """Return the effect that stores the ledger rows of an outcome, if it has any."""
    return [SaveUnits(job.id, tuple(outcome.rows))] if outcome.rows else []


def publisher_round(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Fetch certified outputs, judge them and settle them."""
    publisher, settlement = job.publisher, job.settlement
    assert publisher is not None
    judge, context = publisher.judge, _context(job, around, now)
    counting, judge.settling.wall_ms = context.counts, now + around.wall_offset
    effects = _update_reputations(job, around, now)
    effects += rows(job, decision.due(settlement, now, counting))
    deserted = partial(job.participants.deserted, settlement, around.visiting)
    if not job.halted:  # there, taking a unit over would be new work
        lost = publisher.lost_units
        judge.stalls.look(settlement, now, counting, lost, deserted, judge.left_over)
    effects.extend(rows(job, _ended_early(job, around, now, counting)))
    for _ in range(ROUNDS_MAX):
        touched = sorted(settlement.touched)
        settlement.touched.clear()
        publisher.certified(settlement, touched)
        job.custody.certified(settlement, touched)
        for number in touched:
            effects.extend(judge.review(settlement, number, context))
        entries, comparisons = judge.conclude(settlement, context)
        job.write(entries, now)
        effects.extend(comparisons)
        effects.extend(_update_reputations(job, around, now))
        if not settlement.touched:
            effects.extend(drafts.attach(settlement, judge.advance(settlement, context), counting))
            effects.extend(_update_reputations(job, around, now))
        if not settlement.touched:
            break
    effects.extend(judge.settling.save(settlement))
    settlement.dirty.clear()  # only volunteers read it
    if publisher.complete(settlement):
        job.write(judge.ringers.open(), now)
    if job.private is not None:
        salt, delegation = job.manifest.salt, job.private.delegation
        effects.extend(delegation.hand_over(job.id, salt, around.present, now))
    effects.extend(_custody_round(job, around, now))
    keepers, relayed = partial(_keepers, job), job.relay.routes.get(0, ())
    return effects + publisher.advance(settlement, now, around.present, keepers, relayed)


def _keepers(job: Job, digest: Digest, present: Callable[[PeerId], bool]) -> list[PeerId]:
    """Return who may have an output. After the expiry, a host's new key declares nothing."""
    hosts = filter(present, job.participants.hosts if job.expired else ())
    return list(dict.fromkeys([*job.custody.table.sources(digest, present), *hosts]))


def deferred_round(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """For a part whose votes stay at a host, only exclude caught peers and check the copies."""
    return _update_reputations(job, around, now) + _custody_round(job, around, now)


def last_lot(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Settle the blocks that have passed their audit, because the job ends before its time."""
    assert job.publisher is not None
    judge = job.publisher.judge
    judge.settling.wall_ms = now + around.wall_offset
    effects = judge.settle_lot(job.settlement, _context(job, around, now), last=True)
    return [*effects, *_update_reputations(job, around, now), *judge.settling.save(job.settlement)]


def _context(job: Job, around: RoundContext, now: Millis) -> Context:
    counting = counts(job, around.reputations)

    def checks(peer: PeerId) -> int:
        return around.reputations.record(peer, job.manifest.trust.model_class).checks

    def earned(peer: PeerId) -> int:
        return around.reputations.record(peer, job.manifest.trust.model_class).own

    def keeper_away() -> bool:
        return not all(map(around.present, filter(counting, job.custody.table.custodians)))

    me, present, class_of = job.manifest.publisher, around.present, around.numeric_class
    assert job.publisher is not None
    overdue = partial(job.publisher.undelivered, job.settlement, now)
    late = _starts_no_unit(job, around, now)
    sources, crowd = around.sources, len(around.willing)
    return Context(
        me, now, counting, present, class_of, sources, checks, keeper_away, overdue, late, crowd,
        earned, job.publisher.lost_units if job.halted else None, around.reputations.own_gpu,
    )  # fmt: skip


def _starts_no_unit(job: Job, around: RoundContext, now: Millis) -> bool:
    """Whether the job is halted, or its deadline has passed."""
    return job.halted or (around.deadline_at is not None and now >= around.deadline_at)


def _ended_early(job: Job, around: RoundContext, now: Millis, counting: Counts) -> Outcome:
    """Fail the units that get no more answers, because of the deadline or the budget."""
    publisher = job.publisher
    assert publisher is not None
    deadline_at = around.deadline_at
    if deadline_at is not None:  # allow for the last answers of all shards to arrive
        deadline_at = Millis(deadline_at + max(LAST_WORD_MS, publisher.reach_ms))
    outcome = publisher.ending.advance(
        job.settlement,
        now,
        counting,
        deadline_at=deadline_at,
        company=job.volunteers > 0,
        busy=publisher.judge.tries,
        lost=publisher.lost_units,
        auditing=publisher.judge.busy,
    )
    if outcome.rows:
        job.reason = outcome.rows[0].detail.decode()
        job.settlement.touched.update((row.unit, True) for row in outcome.rows)
    return outcome


def custody_context(job: Job, around: RoundContext, now: Millis) -> CustodyContext:
    """Return the node's view for the replication of a job's blobs."""
    volunteer = job.volunteer
    return CustodyContext(
        settlement=job.settlement,
        now=now,
        volunteers=tuple(
            peer
            for peer in around.willing
            if peer in job.participants.peers and peer != job.manifest.publisher
        ),
        present=around.present,
        counts=counts(job, around.reputations),
        room=around.room,
        willing=volunteer is not None and volunteer.open and not around.paused,
        busy=lambda number: volunteer is not None and number in volunteer.held,
        shards=job.shards.served,
        serves=job.shards.serves,
        away=not job.publisher_is_there(around.present, now),
    )


def _custody_round(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    if job.custody.idle(now):
        return []
    entries, effects = job.custody.advance(custody_context(job, around, now))
    job.write(entries, now)
    return effects


def _update_reputations(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Apply the judge's reputation updates, and exclude the peers that they expose."""
    assert job.publisher is not None
    conduct, reputations = job.publisher.judge.conduct, around.reputations
    effects = record_updates(job, reputations, now + around.wall_offset) if conduct.updates else []
    effects += rows(job, follow_records(job, reputations, now, counts(job, reputations)))
    exposed, conduct.barred = conduct.barred, []
    excluded = job.settlement.excluded
    if not all(map(excluded.get, exposed)):
        told = sorted(p for p in job.participants.peers if around.present(p) and p not in excluded)
        effects += rows(
            job, decision.exclude(job.settlement, exposed, now, counts(job, reputations))
        )
        effects += job.participants.tell_excluded(job.settlement, told)
    return effects


def _aggregator_round(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Collect the certified outputs of the shards whose aggregator this node is."""
    aggregator, settlement = job.aggregator, job.settlement
    for number in settlement.touched:
        unit = settlement.units.get(number)
        if unit is not None and unit.state == "certified":
            first = job.shards.aggregators(settlement.shard(number), around.present)[:1]
            if first == [job.shards.me]:
                aggregator.certified(settlement, (number,), now)
    if around.present(job.manifest.publisher):
        aggregator.connected(job.manifest.shards, now)
    if not aggregator.uncollected:
        return []
    return aggregator.collect(job.custody, custody_context(job, around, now))


def _expected_workers(job: Job, around: RoundContext, shard: int, now: Millis) -> ExpectedWorkers:
    """Return the other volunteers that the units of a served shard are assigned to."""
    assert job.volunteer is not None
    terms = job.manifest
    near = set(job.participants.peers if terms.shards == 1 else job.shards.members.get(shard, ()))
    opening = terms.shards == 1 and now - job.first_seen < OPENING_MS
    if opening:
        near.update(around.willing)
    far = set(job.relay.active(shard, Millis(now - terms.lease_ms))) - near
    others = {job.volunteer.me, terms.publisher, *job.participants.slotless}
    return ExpectedWorkers(
        connected=tuple(
            sorted(filter(around.present, near - {*others, *job.volunteer.assignments.silent}))
        ),
        relayed=tuple(sorted(far - others)),
        complete=not opening or len((near | far) - others) + 1 >= terms.trust.crowd,
        publisher=(terms.publisher,) if around.present(terms.publisher) else (),
    )


def volunteer_round(job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Commit, reveal and compare; release needless claims and take new ones."""
    volunteer, settlement = job.volunteer, job.settlement
    assert volunteer is not None
    counting = counts(job, around.reputations)
    effects: list[Effect] = []
    if settlement.later:
        effects.extend(rows(job, decision.due(settlement, now, counting)))
    if settlement.touched:
        job.custody.certified(settlement, settlement.touched)
    if job.shards.overdue_ms:
        effects.extend(_aggregator_round(job, around, now))
    answers = volunteer.answers
    if settlement.touched or answers.compare_at:
        numbers = sorted({*settlement.touched, *answers.due(now)})
        settlement.touched.clear()
        if numbers:
            # A host has the outputs of voters that are gone.
            hosted = any(map(around.present, job.participants.hosts))
            within_reach = (lambda peer: True) if hosted else around.present
            effects.extend(answers.examine(settlement, numbers, now, counting, within_reach))
            volunteer.classes.observe(settlement, answers, numbers, counting, around.numeric_class)
    permission = around.permission
    if volunteer.me in settlement.excluded:  # its answers would count for nothing
        permission = msgspec.structs.replace(permission, takes_units=False)
    custody = job.custody
    if custody.repair.pacing.is_leaving(now) and custody.repair.awaits_packs(
        custody.table, custody.copies, custody_context(job, around, now)
    ):
        permission = msgspec.structs.replace(permission, takes_units=False)
    # Without a measured time, no node would begin a job that ends soon.
    if around.deadline_at is not None and volunteer.mean_ms is not None:
        permission = until(permission, around.deadline_at)
    if _starts_no_unit(job, around, now):
        permission = msgspec.structs.replace(permission, takes_units=False)
        given, withdrawn = volunteer.leases.give_back(settlement, volunteer.held)
        job.write(given, now)
        effects.extend(withdrawn)
    if job.private is not None:
        job.private.keeper = job.private.who_has_keys(job.manifest.publisher, around.present)
        here = job.private.keeper is not None
        if not here:  # nobody else has the keys
            permission = msgspec.structs.replace(permission, takes_units=False)
        keyless = job.private.keyless(volunteer.held, now)
        if keyless:
            volunteer.selector.keyless.update(dict.fromkeys(keyless if here else (), True))
            # A Wanted that crossed a vote asks for a replica that gets no key. Others are repeated.
            outdated = not settlement.forget_wanted().isdisjoint(keyless)
            volunteer.rescan_at = Millis(now + PATIENCE_MS) if here and not outdated else None
        given, withdrawn = volunteer.leases.give_back(settlement, keyless)
        job.write(given, now)
        effects.extend(withdrawn)
    assignments, outbox = volunteer.assignments, job.outbox
    if assignments.barriers and not any(map(outbox.unsent_claims, outbox.entries)):
        effects.extend(assignments.requests(job.id))
    context = ClaimContext(
        now=now,
        counts=counting,
        paused=around.paused,
        permission=permission,
        publisher_away=not job.publisher_is_there(around.present, now),
        sources=around.sources,
        volunteers=around.volunteers,
        cpu_share=around.cpu_share,
        could_copy=lambda number: job.custody.barred(number, settlement),
        other_class=volunteer.classes.reserved(
            settlement, volunteer.me, now, counting, around.numeric_class, around.willing
        ),
        expected=lambda shard: _expected_workers(job, around, shard, now),
        has_frames=job.has_frames,
        private=job.private is not None,
        quiet=job.long_away(now),
    )
    entries, more = volunteer.advance(settlement, context)
    if assignments.catching_up:
        effects.extend(assignments.requests(job.id))
    job.write(entries, now)
    if more:
        effects.extend(drafts.attach(settlement, more, counting))
    if job.private is not None and not around.paused:
        job.private.begun(more)
        effects.extend(job.private.ask(settlement, volunteer.started(), now))
    if job.archive is not None:
        effects.extend(archiving.collect(job, custody_context(job, around, now)))
    return effects + _custody_round(job, around, now)
