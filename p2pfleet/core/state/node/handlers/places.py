"""Spread volunteers over a project's hosts, and count them (``protocol/hosts.md``)."""

from collections.abc import Iterable

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, PeerTarget, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.hosts import must_spread, needless_hosts
from p2pfleet.core.state.node.census import versions_of, welcome_volunteers
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import VERSIONS_MAX, Places, VersionCount

MARK_BYTES = 4
VISIT_MS = 5_000
VISIT_EVERY_MS = 6 * 3_600_000
"""A host that restarts forgets the names that have earned no credit yet."""


def mark(peer: PeerId) -> bytes:
    """Return enough of a peer's key to count it once."""
    return peer[-MARK_BYTES:]


def _own_marks(node: NodeState) -> set[bytes]:
    return set(map(mark, welcome_volunteers(node)))


def _marks(reports: Iterable[Places]) -> set[bytes]:
    told = (one.marks for one in reports)
    return {
        marks[at : at + MARK_BYTES] for marks in told for at in range(0, len(marks), MARK_BYTES)
    }


def placed(node: NodeState) -> set[bytes]:
    """Return the marks of the volunteers here, and on a host of those at the other hosts."""
    return _own_marks(node) | _marks(node.hosts.places.reports.values())


def _versions(node: NodeState) -> tuple[VersionCount, ...]:
    """Count the volunteers by version. One that has several hosts counts at the lowest key."""
    counted = _marks(one for host, one in node.hosts.places.reports.items() if host < node.me)
    own = versions_of(node, (one for one in welcome_volunteers(node) if mark(one) not in counted))
    return tuple(
        VersionCount(*versions, count) for versions, count in own.most_common(VERSIONS_MAX)
    )


def report(node: NodeState) -> Places:
    """Return a host's own report, without marks."""
    own, taken = node.hosts.places.own, len(node.membership.connected)
    waiting = own.waiting, own.waiting_at_addresses
    return Places(own.places, taken, *waiting, len(placed(node)), node.hosts.places.spread, b"")


def tell(node: NodeState, peers: Iterable[PeerId]) -> list[Effect]:
    """As a host, send its report to ``peers``, or to all if volunteers begin or cease to spread."""
    if not node.is_host:
        return []
    state, hosts, told = node.hosts.places, node.connected_hosts(), report(node)
    fewest = min(one.places for one in (told, *state.reports.values()))
    machines = told.volunteers + len(node.consent.name_readers)
    state.spread = must_spread(machines, fewest, state.spread)
    if state.spread != told.spread:
        told, peers = replace(told, spread=state.spread), node.membership.present()
    readers = sorted(peers)
    effects: list[Effect] = []
    # Only the project's own keys learn how many machines have a version with a known hole.
    staff = node.consent.name_readers
    if publishers := tuple(peer for peer in readers if peer in staff and peer not in hosts):
        detailed = replace(told, versions=_versions(node), tab_engine=node.consent.tab_engine)
        effects.append(Send(publishers, detailed))
    if others := tuple(peer for peer in readers if peer not in staff):
        effects.append(Send(others, told))
    if fellows := tuple(peer for peer in readers if peer in hosts):
        effects.append(Send(fellows, replace(told, marks=b"".join(sorted(_own_marks(node))))))
    return effects


def on_counted(node: NodeState, event: ev.PlacesCounted, now: Millis) -> list[Effect]:
    node.hosts.places.own = event
    return tell(node, node.consent.name_readers)


def on_report(node: NodeState, event: ev.PlacesReceived, now: Millis) -> list[Effect]:
    if event.peer in node.connected_hosts():
        node.hosts.places.reports[event.peer] = event.places
        node.hosts.places.named_at.setdefault(event.peer, now)  # with the greeting
    return []


def peer_targets(node: NodeState, now: Millis) -> list[PeerTarget]:
    """Return the hosts to dial and those to avoid. Each is visited, to be told this node's name."""
    hosts, named = [one for one in node.consent.hosts if one != node.me], node.hosts.places.named_at
    here, spreads = node.membership.here, _spreads(node)
    for host in [one for one, at in named.items() if now - at >= VISIT_EVERY_MS and not here(one)]:
        del named[host]
    needless = needless_hosts(node.me, hosts, here) if spreads else ()
    avoid = tuple(one for one in needless if now - named.get(one, now) >= VISIT_MS)
    whom = tuple(one for one in hosts if not here(one) and one not in avoid)
    return [PeerTarget(b"", 0, False, whom=whom, avoid=avoid)] if whom or avoid else []


def _spreads(node: NodeState) -> bool:
    """Whether this node keeps to one host. Those whom all volunteers must reach do not."""
    asked = any(one.spread for one in node.hosts.places.reports.values())
    delegates = (job.private.delegation.peer for job in node.jobs.values() if job.private)
    return asked and node.me not in node.consent.name_readers and node.me not in delegates
