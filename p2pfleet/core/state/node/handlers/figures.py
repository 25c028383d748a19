"""Decide whose figures a node takes in (``protocol/credit.md``). They affect no job."""

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, KeepFigures, KeepStatements, Report
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Amounts, MachineNamed, TaskProgress


def statement_readers(node: NodeState) -> frozenset[PeerId]:
    """Return the project's owner and hosts, which add up the publishers' statements."""
    known = node.consent.description
    return frozenset(() if known is None else (known.description.owner, *node.consent.hosts))


def on_statements(node: NodeState, event: ev.StatementsReceived, now: Millis) -> list[Effect]:
    """Keep the statements that a listed publisher has signed and sent itself."""
    peer, last = event.peer, event.after
    for body in (one.statement for one in event.statements):
        if (body.network, body.publisher) != (node.network, peer):
            return [Report(peer, Reject("a statement of another network or publisher"))]
        if body.sequence <= last:
            return [Report(peer, Reject("statements out of order"))]
        last = body.sequence
    # No verdict: the sender may hold another description.
    if node.me not in statement_readers(node) or not node.consent.lists(peer):
        return []
    return [KeepStatements(peer, event.after, event.statements)]


def _is_hosts_report(node: NodeState, peer: PeerId) -> bool:
    """Whether a host speaks to the owner, whom it tells of the tasks of absent publishers."""
    return peer in node.consent.hosts and node.me == node.consent.signer


def on_figures(node: NodeState, event: ev.FiguresReceived, now: Millis) -> list[Effect]:
    """Pass on what a peer says of its own jobs, and its answers."""
    peer, message = event.peer, event.message

    def theirs(job: JobId) -> bool:
        known = node.jobs.get(job) or node.ended.get(job)
        return known is not None and known.manifest.publisher == peer

    if isinstance(message, MachineNamed):
        owns = node.roster.closed and node.roster.terms.signer == node.me
        return [KeepFigures(peer, message)] if owns and node.roster.member(peer) else []
    if isinstance(message, Amounts):
        jobs = tuple(
            one for one in message.jobs if theirs(one.job) and node.registry.worked(one.job)
        )
        return [KeepFigures(peer, Amounts(jobs))] if jobs else []
    if isinstance(message, TaskProgress) and not _is_hosts_report(node, peer):
        parts = tuple(one for one in message.figures.open if theirs(one.job))
        message = TaskProgress(replace(message.figures, open=parts))
    return [KeepFigures(peer, message)]
