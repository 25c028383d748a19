"""Handle membership events of a closed network: member lists and admissions."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import (
    DropAcceptance,
    Effect,
    Reconsider,
    Report,
    SaveAcceptance,
    SaveMembers,
    Send,
    Sign,
)
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.node.handlers.audits import follow_workers
from p2pfleet.core.state.node.handlers.consent import look_again
from p2pfleet.core.state.node.handlers.departures import drop_strangers
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver, Sealed


def on_members(node: NodeState, event: ev.MembersReceived, now: Millis) -> list[Effect]:
    """Store and forward a newer page of the member list, and drop the peers that it removes."""
    page = event.members
    verdict = node.roster.take_page(page)
    if not isinstance(verdict, Accept):
        return [] if event.source == node.me else [Report(event.source, verdict)]
    effects: list[Effect] = [SaveMembers(page.members.page, page.sealed)]
    return effects + _roster_changed(node, event.source, page.sealed, now)


def on_shown(node: NodeState, event: ev.AdmissionShown, now: Millis) -> list[Effect]:
    """Witness an invited peer's admission, unless it is already a member or too late."""
    if node.roster.member(event.peer):
        return []
    wall_ms = node.wall_ms(now)
    verdict = node.roster.judge_shown(event.admission, node.me, wall_ms)
    if event.admission.admission.peer != event.peer or not isinstance(verdict, Accept):
        return [Reconsider()]
    return [Sign(node.roster.witness(event.admission, node.me, wall_ms))]


def on_acceptance(node: NodeState, event: ev.AcceptanceReceived, now: Millis) -> list[Effect]:
    """Store and forward a member's signed acceptance of an invited peer."""
    heard = event.acceptance
    before = dict(node.roster.acceptances)
    wall_ms = node.wall_ms(now)
    if event.source == node.me:  # from the store: it holds even if the clock is behind now
        wall_ms = max(wall_ms, heard.acceptance.accepted_ms)
    verdict = node.roster.take_acceptance(heard, wall_ms)
    if not isinstance(verdict, Accept):
        # A peer that showed it was let in before it was fully judged.
        own = event.source in (node.me, heard.peer)
        return [Reconsider()] if own else [Report(event.source, verdict)]
    effects: list[Effect] = [
        DropAcceptance(*key) for key in sorted(before) if key not in node.roster.acceptances
    ]
    effects.append(SaveAcceptance(heard.admission.key, heard.peer, heard.sealed))
    return effects + _roster_changed(node, event.source, heard.sealed, now)


def on_roster_summary(
    node: NodeState, event: ev.RosterSummaryReceived, now: Millis
) -> list[Effect]:
    if not node.membership.here(event.peer):
        return []
    lacking = node.roster.missing(event.peer, event.summary, now)
    return [Send((event.peer,), Deliver(sealed)) for sealed in lacking]


def _roster_changed(node: NodeState, source: PeerId, sealed: Sealed, now: Millis) -> list[Effect]:
    """Forward the record that changed the membership, and drop the peers that it removes."""
    effects: list[Effect] = []
    if source != node.me:
        effects.append(Report(source, Accept()))
    if peers := tuple(one for one in node.membership.present() if one != source):
        effects.append(Send(peers, Deliver(sealed)))  # removed peers learn why they are dropped
    return effects + drop_strangers(node, now) + look_again(node, now) + follow_workers(node, now)
