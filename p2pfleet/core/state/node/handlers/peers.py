"""Handle peer events: connections, disconnections, greetings and summaries."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Leave, Report, Send
from p2pfleet.core.errors import Accept, Ignore
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.admission import judge_record
from p2pfleet.core.state.node.handlers import bans, halts, hosts, places, project
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.departures import gone
from p2pfleet.core.state.node.handlers.stored import reload
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.peers.clock_skew import FRESH_MS
from p2pfleet.core.wire.messages import Deliver
from p2pfleet.core.wire.versions import goodbye, is_ahead

PROOFS_TOLD = 8


def on_connected(node: NodeState, event: ev.PeerConnected, now: Millis) -> list[Effect]:
    """Greet a new peer with a fresh peer record, from which it can read this node's clock."""
    hello: list[Effect] = [*node.membership.connect(event.peer, event.address)]
    own = node.membership.own
    if own is None or node.wall_ms(now) - own.record.issued_ms <= FRESH_MS:
        return hello
    return [node.sign_record(now, for_all=False)]


def on_disconnected(node: NodeState, event: ev.PeerDisconnected, now: Millis) -> list[Effect]:
    gone(node, event.peer, now)
    return []


def on_hello(node: NodeState, event: ev.HelloReceived, now: Millis) -> list[Effect]:
    peer, record, peers = event.peer, event.record.record, node.membership
    ignored = peers.untimely.pop(peer, None)
    last = peers.records.get(peer) if ignored is None else ignored.record.record
    # A repeated record has aged since it was signed, so it no longer shows its signer's clock.
    fresh = record != last or peer not in node.skew.heard
    if fresh and record.network == node.network and peer in peers.connected:
        node.skew.take(peer, record.issued_ms, node.wall_ms(now))
    verdict = judge_record(record, peers.terms, node.wall_ms(now))
    if not isinstance(verdict, Accept):
        if isinstance(verdict, Ignore) and peer in peers.connected:
            peers.untimely[peer] = event
        return [Report(peer, verdict)]
    # If the peer's clock was corrected, it has ignored this node's hello as well.
    again = peers.hello(peer) if ignored is not None else []
    return [*again, *_greet(node, event, now)]


def _greet(node: NodeState, event: ev.HelloReceived, now: Millis) -> list[Effect]:
    """Take in a hello whose record was accepted; the first one makes the peer present."""
    for job in node.jobs.values():
        job.hear_of(event.record, event.peer, now, node.wall_ms(now))
    first = node.membership.greet(event.peer, event.record.record)
    for job in node.jobs.values():  # its votes may have come before its class
        if job.publisher is not None and event.peer in job.settlement.answered:
            conduct = job.publisher.judge.conduct
            conduct.admits(job.settlement, (event.peer,), node.membership.numeric_class)
    if not first:
        return []
    node.openings.forgive(event.peer)
    for known in node.jobs.values():
        known.settlement.leases.back(event.peer)
    effects = project.tell_all(node, (event.peer,)) + bans.tell(node, (event.peer,))
    effects += hosts.tell(node, (event.peer,), now) + places.tell(node, (event.peer,))
    if node.roster.closed:
        let_in = node.roster.named.get(event.peer)
        if let_in is not None:  # it shows this acceptance to other members
            effects.append(Send((event.peer,), Deliver(let_in.sealed)))
        effects.append(Send((event.peer,), node.roster.summary()))
    for peer in list(node.proofs)[-PROOFS_TOLD:]:
        effects.append(Send((event.peer,), node.proofs[peer]))
    effects.append(Send((event.peer,), node.repair.known_jobs(node.registry)))
    effects.extend(node.ledger.greet(event.peer, now))
    effects.extend(node.directory.greet(event.peer))
    for job in node.jobs.values():
        effects.extend(halts.greet(node, job, event.peer))
        collects = event.peer in (job.manifest.publisher, *job.participants.hosts)
        if job.joined or (job.archive is not None and collects):
            effects.extend(job.frame_sync.introduce(job, (event.peer,), now))
        if job.publisher is not None:
            job.publisher.peer_came(job.has_of(event.peer))
        elif job.volunteer is not None and job.volunteer.open_at is not None:
            job.volunteer.open_at = now
        effects.extend(advance(node, job, now))
    return effects + reload.recall(node, now)


def on_record(node: NodeState, event: ev.RecordReceived, now: Millis) -> list[Effect]:
    """Take in a forwarded peer record, which may show that a publisher is online."""
    verdict = judge_record(event.record.record, node.membership.terms, node.wall_ms(now))
    if not isinstance(verdict, Accept):
        return [Report(event.peer, verdict)]
    if node.membership.here(event.peer):
        for job in node.jobs.values():
            job.hear_of(event.record, event.peer, now, node.wall_ms(now))
    return []


def on_record_signed(node: NodeState, event: ev.RecordSigned, now: Millis) -> list[Effect]:
    peers = node.membership
    peers.own = event.record
    told = [peer for peer, greeted in peers.connected.items() if node.record_for_all or not greeted]
    effects: list[Effect] = [send for peer in told for send in peers.hello(peer)]
    # The clock may have been corrected. Peers that accept the new record repeat no hello.
    for hello in list(peers.untimely.values()):
        if isinstance(judge_record(hello.record.record, peers.terms, node.wall_ms(now)), Accept):
            del peers.untimely[hello.peer]
            effects.extend(_greet(node, hello, now))
    return effects


def on_versions_differ(node: NodeState, event: ev.VersionsDiffer, now: Millis) -> list[Effect]:
    """Part from a peer. One that is too old learns so, and what the project now requires."""
    peer, known = event.peer, node.consent.description
    node.membership.differ(peer, event.oldest)
    if event.told:
        return [Leave(peer)]
    bye = Send((peer,), goodbye(node.software, event.oldest))
    if is_ahead(event.oldest):
        return [bye, Leave(peer)]
    described = [Send((peer,), known.message)] if known and node.roster.knows(peer) else []
    return [*described, bye, Leave(peer, briefly=True)]  # the Goodbye makes it stay away
