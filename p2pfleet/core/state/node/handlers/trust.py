"""Handle trust snapshots, proofs of misbehaviour, receipts and energy reports."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, SaveProof, SaveSnapshot, SaveSpent, Send
from p2pfleet.core.errors import Accept, Ignore, Proven, Reject
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import uses_snapshot
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.rules.admission import judge_snapshot
from p2pfleet.core.rules.evidence import fault
from p2pfleet.core.rules.spending import judge_spent
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.rounds import counts, rows
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.voting import decision
from p2pfleet.core.wire.messages import Deliver, Proof
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedSnapshot

PROOFS_KEPT = 256
PROOFS_MAX = 65_536
STRANGERS_PROVED_MAX = 4_096
STRANGERS_PROOF_BYTES = 8 * 1024


def on_snapshot(node: NodeState, event: ev.SnapshotReceived, now: Millis) -> list[Effect]:
    """Apply a trust snapshot, own or received, to the jobs that weigh votes."""
    source, snapshot = event.source, event.snapshot
    own = source == node.me
    verdict = judge_snapshot(snapshot.snapshot, node.membership.terms)
    if not isinstance(verdict, Accept):
        return [Report(source, verdict)]
    if own:
        name, number = snapshot.snapshot.model_class, snapshot.snapshot.number
        same = [
            one for one in node.reputations.signed.get(name, ()) if one.snapshot.number == number
        ]
        node.reputations.signed[name] = [*same, snapshot]
        node.snapshots[name] = node.reputations.signed[name][0]
    effects: list[Effect] = []
    for job in node.jobs.values():
        # A job that is not open yet takes no disk; its first summary brings the snapshot.
        if job.joined and uses_snapshot(job.manifest.stop):
            effects.extend(weigh(node, job, snapshot, now))
    return effects


def weigh(node: NodeState, job: Job, snapshot: VerifiedSnapshot, now: Millis) -> list[Effect]:
    if not job.weigh(snapshot):
        return []
    # Only the publisher's certificates are ever verified, so others need no earlier snapshot.
    unused = not job.own or (job.deferred and not job.settlement.units)
    replaces = unused and len(job.snapshots) == 1
    effects: list[Effect] = [SaveSnapshot(job.id, snapshot.sealed, replaces)]
    others = job.participants.others(node.membership.present())
    if job.publisher is not None and others and not job.deferred:
        effects.append(Send(others, Deliver(snapshot.sealed)))
    outcome = decision.weighed(job.settlement, now, counts(job, node.reputations))
    return [*effects, *rows(job, outcome), *advance(node, job, now)]


def proved(node: NodeState, first: VerifiedFrame, second: VerifiedFrame) -> bool:
    """Record a proof of a fault; return whether it is valid and new for its author."""
    why = fault(first, second)
    if not why or not node.reputations.prove(first.author, why):
        return False
    node.proofs[first.author] = Proof(first.sealed, second.sealed)
    if len(node.proofs) > PROOFS_KEPT:
        del node.proofs[next(iter(node.proofs))]
    return True


def _costs_too_much(node: NodeState, first: VerifiedFrame, second: VerifiedFrame) -> bool:
    """Whether a proof against a key that is unknown here is too large, or one too many.

    Anybody can make keys only to prove them guilty, and so fill the store.
    """
    author = first.author
    if author in node.membership.records or any(
        author in log.entries for job in node.jobs.values() for log in job.logs.values()
    ):
        return False
    size = len(first.sealed.body) + len(second.sealed.body)
    return size > STRANGERS_PROOF_BYTES or len(node.reputations.proved) >= STRANGERS_PROVED_MAX


def on_proof(node: NodeState, event: ev.ProofReceived, now: Millis) -> list[Effect]:
    """Store and forward a proof of a fault, ban its author, and decide its units again."""
    first, second = event.first, event.second
    own = event.source == node.me
    if not own and not fits(node.membership.terms, first.author):
        return [Report(event.source, Reject("the author's key does not fit the network"))]
    if len(node.reputations.proved) >= PROOFS_MAX:
        return []
    if first.frame.network != node.network or not fault(first, second):
        return [] if own else [Report(event.source, Reject("the proof proves nothing"))]
    if not own and _costs_too_much(node, first, second):
        return [Report(event.source, Ignore("a proof against somebody unknown here"))]
    if not proved(node, first, second):
        return []
    author = first.author
    effects: list[Effect] = [SaveProof(author, first.sealed, second.sealed)]
    if not own:
        effects.append(Report(event.source, Accept()))
    if author != node.me:
        # The author is banned, not the peer that relayed the frames.
        effects.append(Report(author, Proven(f"a proof against it: {fault(first, second)}")))
    effects += node.broadcast(Proof(first.sealed, second.sealed), event.source, author)
    for job in list(node.jobs.values()):
        numbers = sorted(job.settlement.answered.get(author, {}))
        effects.extend(node.decide_again(job, numbers, now))
        effects.extend(advance(node, job, now))
    return effects


def on_receipt(node: NodeState, event: ev.ReceiptReceived, now: Millis) -> list[Effect]:
    """Take in a receipt that this node has signed, or has received for its own work."""
    body = event.receipt.receipt
    if event.source == node.me:
        return node.ledger.issued(event.receipt, node.membership.here(body.peer))
    known = node.jobs.get(body.job) or node.ended.get(body.job)
    # A receipt keeps its job in the store, so one for no work counts as one for an unknown job.
    manifest = known.manifest if known is not None and node.registry.worked(body.job) else None
    terms = node.membership.terms
    effects = node.ledger.received(event.source, event.receipt, node.me, manifest, terms)
    if manifest is not None and event.source == manifest.publisher and body.job in node.ended:
        effects.extend(node.ledger.spent(body.job, manifest))
    return effects


def on_spent(node: NodeState, event: ev.SpentReceived, now: Millis) -> list[Effect]:
    """Store a volunteer's report of the energy that a job took."""
    known = node.jobs.get(event.job) or node.ended.get(event.job)
    manifest = None if known is None else known.manifest
    own = known is not None and known.own
    verdict = judge_spent(event.step, manifest, own, event.job in node.ended)
    told = Report(event.peer, verdict)
    if not isinstance(verdict, Accept):
        return [told]
    return [SaveSpent(event.job, event.peer, event.step, event.measured), told]
