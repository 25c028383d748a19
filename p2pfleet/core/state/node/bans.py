"""Apply a publisher's bans to one of its jobs, and tell the participants (``protocol/bans.md``).

A ban is an exclusion that the publisher's user orders and can lift.
"""

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.events import BansChanged
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.rounds import counts, rows
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.voting import decision
from p2pfleet.core.wire.messages import EXCLUDED_MAX, Banned


def enforce_bans(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Bring an own job's exclusions in line with the bans, and tell those who do not know them."""
    if node.ban_lists.applied is None:
        return []
    settlement, participants = job.settlement, job.participants
    effects: list[Effect] = []
    applied = (node.ban_lists.applied, len(settlement.gateways))
    if applied != participants.bans_applied:
        participants.bans_applied = applied
        banned = _banned_in(job, node.ban_lists.applied)
        if banned != participants.banned:
            effects += replace_bans(node, job, banned, now)
            participants.bans_told.clear()
    untold = participants.peers.keys() - participants.bans_told.keys()
    if peers := tuple(sorted(filter(node.membership.here, untold))):
        participants.bans_told.update(dict.fromkeys(peers, True))
        first = sorted(participants.banned, key=lambda peer: (peer in settlement.gateways, peer))
        effects.append(Send(peers, Banned(job.id, tuple(sorted(first[:EXCLUDED_MAX])))))
        # An unbanned key stays excluded if it was caught.
        effects += participants.tell_excluded(settlement, peers)
    return effects


def replace_bans(node: NodeState, job: Job, banned: frozenset[PeerId], now: Millis) -> list[Effect]:
    """Make ``banned`` the job's banned peers, and decide the affected units again."""
    settlement, lifted = job.settlement, job.participants.banned - banned
    if job.publisher is not None:  # only the publisher knows who was also caught
        lifted = frozenset(peer for peer in lifted if not settlement.excluded.get(peer))
    job.participants.banned = banned
    return rows(job, decision.ban(settlement, banned, lifted, now, counts(job, node.reputations)))


def _banned_in(job: Job, bans: BansChanged) -> frozenset[PeerId]:
    """Return the banned volunteers, and the job's visitors that are banned or whose gateway is."""
    volunteers, visitors = frozenset(bans.volunteers), frozenset(bans.visitors)
    gateways = job.settlement.gateways
    return volunteers.union(p for p in gateways if p in visitors or gateways[p] in volunteers)
