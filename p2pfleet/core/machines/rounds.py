"""One round of a job at one node: what has changed is looked at until nothing follows any more.

The publisher's round judges, the volunteer's commits and reveals. Both write entries into the job's
next frame and return what is to be done.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from p2pfleet.core.effects import Effect, SaveMoves, SaveUnits, SaveWithdrawn, VoidMoves
from p2pfleet.core.machines import deciding
from p2pfleet.core.machines.custody import Neighbours
from p2pfleet.core.machines.job import Job
from p2pfleet.core.machines.judge import POISONED
from p2pfleet.core.machines.private import PATIENCE_MS
from p2pfleet.core.machines.settlement import Counts, Outcome
from p2pfleet.core.machines.standing import Standing
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.permission import FREE, Permission
from p2pfleet.core.rules.effort import until
from p2pfleet.core.rules.reputation import CAUGHT

ROUNDS_MAX = 64
LAST_WORD_MS = 2_000


class Around(msgspec.Struct):
    """What a round needs to know of the rest of the node."""

    standing: Standing
    present: Callable[[PeerId], bool]
    numeric_class: Callable[[PeerId], bytes]
    sources: Callable[[], tuple[PeerId, ...]]
    volunteers: Callable[[], int]
    paused: bool
    permission: Permission = FREE
    willing: tuple[PeerId, ...] = ()
    room: Callable[[int], bool] = lambda length: True
    portion: Callable[[Millis], float] = lambda now: 1.0
    deadline_at: Millis | None = None


def counts(job: Job, standing: Standing) -> Callable[[PeerId], bool]:
    """Whose votes and claims this node counts in a job."""
    private, model_class = job.private, job.manifest.trust.model_class
    if private is not None and private.chosen:
        among = private.chosen
        if job.publisher is None:
            return lambda peer: peer in among and standing.honest(peer)
        return lambda peer: peer in among and standing.served(peer, model_class)
    if job.publisher is None:
        return standing.honest
    return lambda peer: standing.served(peer, model_class)


def rows(job: Job, outcome: Outcome) -> list[Effect]:
    """The ledger rows of an outcome, to be written down."""
    return [SaveUnits(job.id, tuple(outcome.rows))] if outcome.rows else []


def publisher_round(job: Job, around: Around, now: Millis) -> list[Effect]:
    """Fetch what is certified, judge it, settle it."""
    publisher, settlement = job.publisher, job.settlement
    assert publisher is not None
    judge = publisher.judge
    counting = counts(job, around.standing)
    effects = rows(job, deciding.due(settlement, now, counting))
    for _ in range(ROUNDS_MAX):
        touched = sorted(settlement.touched)
        settlement.touched.clear()
        publisher.certified(settlement, touched)
        job.custody.certified(settlement, touched)
        for number in touched:
            effects.extend(judge.review(settlement, number, now))
        for number in judge.ripe():
            entries = judge.conclude(settlement, number, now, counting, around.numeric_class)
            job.write(entries, now)
            settlement.touched[number] = True
        effects.extend(_move(job, around.standing, now))
        if not settlement.touched:
            break
    effects.extend(judge.settle_waiting(settlement))
    settlement.stirred.clear()  # a volunteer's concern
    effects.extend(judge.sweep(settlement))
    effects.extend(judge.take_over(settlement, publisher.lost_units, now, counting))
    effects.extend(rows(job, _ended_early(job, around, now, counting)))
    if publisher.complete(settlement):
        job.write(judge.open_ringers(), now)
    if job.private is not None:
        salt, delegation = job.manifest.salt, job.private.delegation
        effects.extend(delegation.hand_over(job.id, salt, around.present, now))
    if not job.custody.idle(now):
        effects.extend(keep_round(job, around, now))
    return effects + publisher.advance(settlement, now, around.present, job.custody.sources)


def _ended_early(job: Job, around: Around, now: Millis, counting: Counts) -> Outcome:
    """Units that get no answer any more, since the deadline has passed or the budget is used up."""
    publisher = job.publisher
    assert publisher is not None
    deadline_at = around.deadline_at
    if deadline_at is not None:  # it takes a while to hear the last answers, and from all shards
        deadline_at = Millis(deadline_at + max(LAST_WORD_MS, publisher.reach_ms))
    outcome = publisher.ending.advance(
        job.settlement,
        now,
        counting,
        deadline_at=deadline_at,
        company=job.volunteers() > 0,
        busy=publisher.judge.tries,
        lost=publisher.lost_units,
    )
    if outcome.rows:
        job.reason = outcome.rows[0].detail.decode()
    return outcome


def neighbours(job: Job, around: Around, now: Millis) -> Neighbours:
    """The others, as the custody of a job sees them."""
    volunteer = job.volunteer
    return Neighbours(
        volunteers=tuple(
            peer
            for peer in around.willing
            if peer in job.participants and peer != job.manifest.publisher
        ),
        present=around.present,
        counts=counts(job, around.standing),
        room=around.room,
        willing=volunteer is not None and volunteer.open and not around.paused,
        busy=lambda number: volunteer is not None and number in volunteer.held,
        shards=job.shards.served,
        away=not job.publisher_is_there(around.present, now),
    )


def keep_round(job: Job, around: Around, now: Millis) -> list[Effect]:
    """See to it that the job's blobs have their copies."""
    entries, effects = job.custody.advance(job.settlement, neighbours(job, around, now), now)
    job.write(entries, now)
    return effects


def _move(job: Job, standing: Standing, now: Millis) -> list[Effect]:
    """Move records; votes of whoever is caught are withdrawn where nothing is final."""
    publisher, settlement = job.publisher, job.settlement
    assert publisher is not None
    moves, poisoned = publisher.judge.take_moves(settlement)
    if poisoned:
        standing.void(job.id)
        job.reason = POISONED
        return [VoidMoves(job.id)]
    if not moves:
        return []
    standing.move(job.id, moves)
    caught = sorted({move.peer for move in moves if move.kind in CAUGHT})
    numbers, withdrawn = publisher.judge.withdraw(settlement, caught)
    outcome = deciding.again(settlement, numbers, now, counts(job, standing))
    effects: list[Effect] = [SaveMoves(job.id, tuple(moves))]
    if withdrawn:
        effects.append(SaveWithdrawn(job.id, withdrawn))
    return [*effects, *rows(job, outcome)]


def volunteer_round(job: Job, around: Around, now: Millis) -> list[Effect]:
    """Commit, reveal, compare; give up what is not needed and take on what is."""
    volunteer, settlement = job.volunteer, job.settlement
    assert volunteer is not None
    counting = counts(job, around.standing)
    effects: list[Effect] = []
    if settlement.later:
        effects.extend(rows(job, deciding.due(settlement, now, counting)))
    if settlement.touched:
        job.custody.certified(settlement, settlement.touched)
    answers = volunteer.answers
    if settlement.touched or answers.compare_at:
        numbers = sorted({*settlement.touched, *answers.due(now)})
        settlement.touched.clear()
        if numbers:
            effects.extend(answers.examine(settlement, numbers, now, counting, around.present))
    permission = around.permission
    if around.deadline_at is not None:
        if volunteer.mean_ms is not None:  # else nobody would begin a job that ends soon
            permission = until(permission, around.deadline_at)
        if now >= around.deadline_at:
            permission = msgspec.structs.replace(permission, takes_units=False)
            given, withdrawn = volunteer.give_back(settlement, volunteer.held)
            job.write(given, now)
            effects.extend(withdrawn)
    if job.private is not None:
        job.private.keeper = job.private.who_has_keys(job.manifest.publisher, around.present)
        here = job.private.keeper is not None
        if not here:  # nobody else has the keys
            permission = msgspec.structs.replace(permission, takes_units=False)
        in_vain = job.private.in_vain(volunteer.held, now)
        if in_vain:
            volunteer.rescan_at = Millis(now + PATIENCE_MS) if here else None
        given, withdrawn = volunteer.give_back(settlement, in_vain)
        job.write(given, now)
        effects.extend(withdrawn)
    entries, more = volunteer.advance(
        settlement,
        now,
        counting,
        around.sources,
        volunteers=around.volunteers,
        paused=around.paused,
        permission=permission,
        portion=around.portion,
        alone=not job.publisher_is_there(around.present, now),
        barred=lambda number: job.custody.barred(number, settlement),
    )
    if entries:
        job.write(entries, now)
    if more:
        effects.extend(more)
    if job.private is not None and not around.paused:
        job.private.begun(more)
        effects.extend(job.private.ask(settlement, volunteer.held, now))
    if not job.custody.idle(now):
        effects.extend(keep_round(job, around, now))
    return effects
