"""Apply the publisher's reputation records to one of its jobs (``protocol/reputation.md``)."""

from p2pfleet.core.effects import Effect, SaveRecords, SaveReputationUpdates
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import Confidence, QuorumOrOwn
from p2pfleet.core.rules import terms
from p2pfleet.core.rules.reputation import PROVED, Gate
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.state.voting import decision
from p2pfleet.core.state.voting.settlement import Counts, Outcome


def record_updates(job: Job, reputations: ReputationTable, wall_ms: int) -> list[Effect]:
    """Apply the judge's reputation updates. The peers that they expose are barred."""
    assert job.publisher is not None
    conduct, earlier = job.publisher.judge.conduct, reputations.updates[job.id]
    moves = [m for m in conduct.updates if earlier.get(m.peer, {}).get(m.unit) not in PROVED]
    conduct.updates = []
    if not moves:
        return []
    reputations.apply(job.id, moves)
    conduct.barred += [move.peer for move in moves if conduct.note(move.peer, move.kind)]
    caught = reputations.catch(job.id, (m.peer for m in moves if m.kind in PROVED), wall_ms)
    saved = SaveReputationUpdates(job.id, tuple(moves))
    return [SaveRecords(caught), saved] if caught else [saved]


def follow_records(job: Job, reputations: ReputationTable, now: Millis, counts: Counts) -> Outcome:
    """Bar the keys caught since the job's task began, and update whose vote suffices alone."""
    assert job.publisher is not None
    judge, settlement, manifest = job.publisher.judge, job.settlement, job.manifest
    weighs = judge.settling.layout.task and isinstance(manifest.stop, Confidence)
    started_ms = min(manifest.issued_ms, judge.conduct.started_ms or manifest.issued_ms)
    state = reputations.version, started_ms, weighs
    if state == judge.conduct.applied:
        return Outcome()
    judge.conduct.applied = state
    judge.conduct.barred += [
        peer
        for peer, at_ms in reputations.caught.items()
        if at_ms >= started_ms and not settlement.excluded.get(peer)
    ]
    if weighs:
        reputations.note_visitors(settlement.gateways, manifest.trust.model_class)
        gate = reputations.gate(manifest.trust.model_class, terms.trusted_checks(manifest.stop))
    else:
        own = reputations.own_machines() if isinstance(manifest.stop, QuorumOrOwn) else None
        gate = Gate(reputations.probation(), own)
    return decision.gated(settlement, gate, now, counts)
