"""Count the machines and tabs that a requirement would stop, on the owner's running node."""

from collections import Counter
from typing import cast

import trio

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.hosts import hosts_in
from p2pfleet.core.rules.required import Required, release_of
from p2pfleet.core.state.node.census import outcome, outcomes
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.node.survey import tab_offers
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.requirement import Counts, HostVersions, Impact
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.offers import refresh_offers

CONNECT_S = 10.0


async def ask_impact(driver: Driver, clock: Clock, required: Required) -> Impact:
    """Wait for the hosts, ask them for their tabs, and count."""
    node = driver.node
    with trio.move_on_after(CONNECT_S):
        while not all(map(node.membership.here, node.consent.hosts)):
            await driver.changed()
    await refresh_offers(driver, clock)
    return impact(node, required, Millis(clock.monotonic_ms()))


def impact(node: NodeState, required: Required, now: Millis) -> Impact:
    """Count from what the node knows now."""
    machines, tabs = Counter[str](outcomes(node, required).elements()), Counter[str]()
    at_hosts = max((one.volunteers for one in node.hosts.places.reports.values()), default=0)
    machines["unknown"] = max(0, at_hosts - machines.total())
    for gateway, offer in tab_offers(node, now):
        tabs[_tabs_outcome(node, required, gateway)] += offer.tabs
    known, hosts = node.consent.description, list[HostVersions]()
    for peer, page in hosts_in(known.description.addresses if known else ()):
        record = node.membership.records[peer] if node.membership.here(peer) else None
        hosts.append(
            HostVersions(
                page=page,
                connected=record is not None,
                counts=peer in node.hosts.places.reports,
                release=release_of(record.software) if record else "",
                onnxruntime=record.capability.onnxruntime if record else "",
            )
        )
    return {"machines": _counts(machines), "tabs": _counts(tabs), "hosts": hosts}


def _tabs_outcome(node: NodeState, required: Required, gateway: PeerId) -> str:
    """A tab has its gateway's release and engine. Only hosts report that engine."""
    if gateway == node.me:
        return outcome(required, node.consent.release, node.consent.tab_engine)
    release = release_of(node.membership.records[gateway].software)
    if report := node.hosts.places.reports.get(gateway):
        return outcome(required, release, report.tab_engine)
    if required.unmet(release, "").release:
        return "stop"
    return "unknown" if required.onnxruntime else outcome(required, release, "")


def _counts(found: Counter[str]) -> Counts:
    return cast("Counts", {key: found[key] for key in Counts.__annotations__})
