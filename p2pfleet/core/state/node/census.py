"""Count a project's volunteers by their versions, from peer records and the hosts' reports."""

from collections import Counter
from collections.abc import Iterable
from typing import Literal

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.required import Required, release_of
from p2pfleet.core.state.node.state import NodeState

Outcome = Literal["go_on", "stop"]


def versions_of(node: NodeState, peers: Iterable[PeerId]) -> Counter[tuple[str, str]]:
    """Count present peers by their release and their ONNX Runtime."""
    records = (node.membership.records[peer] for peer in peers)
    return Counter((release_of(one.software), one.capability.onnxruntime) for one in records)


def welcome_volunteers(node: NodeState) -> list[PeerId]:
    """Return the present volunteers, without hosts and banned ones."""
    banned = node.ban_lists.applied.volunteers if node.ban_lists.applied else ()
    return sorted(set(node.membership.candidates()).difference(node.consent.hosts, banned))


def outcome(required: Required, release: str, onnxruntime: str) -> Outcome:
    """Return what a node with these versions does about a requirement."""
    return "stop" if required.unmet(release, onnxruntime) else "go_on"


def outcomes(node: NodeState, required: Required) -> Counter[Outcome]:
    """Count the volunteers here and at the hosts. Most are in both, so the larger count holds."""
    at_hosts = Counter[tuple[str, str]]()
    for report in node.hosts.places.reports.values():
        for row in report.versions:
            at_hosts[release_of(row.release), row.onnxruntime] += row.volunteers
    found = Counter[Outcome]()
    for versions, count in (at_hosts | versions_of(node, welcome_volunteers(node))).items():
        found[outcome(required, *versions)] += count
    return found
