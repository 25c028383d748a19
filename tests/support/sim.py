"""Run simulations, and read their outcome."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.cli.main import cli
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.kernel import Kernel
from p2pfleet.sim.machine import Machine
from p2pfleet.sim.run import Panel
from p2pfleet.sim.scenario import Scenario
from p2pfleet.sim.signatures import unseal
from p2pfleet.sim.trace import Trace


def ran(scenario: Scenario, until: int, seed: int = 1) -> tuple[Cluster, Panel]:
    """Run a scenario up to ``until``, and return its cluster and its checkers."""
    kernel = Kernel(seed)
    cluster = Cluster(scenario, kernel, Trace())
    panel = Panel(cluster)
    cluster.world.witness = panel
    cluster.begin()
    kernel.run(until)
    return cluster, panel


def moves(cluster: Cluster) -> dict[str, set[str]]:
    """Return the kinds of the publisher's reputation updates by machine, over all identities."""
    found: dict[str, set[str]] = {}
    for stored in cluster.by_name["paula-0"].disk.jobs.values():
        for (_, peer), kind in stored.moves.items():
            found.setdefault(cluster.world.by_peer[peer].name, set()).add(kind)
    return found


def settled(cluster: Cluster) -> int:
    (stored,) = cluster.by_name["paula-0"].disk.jobs.values()
    return sum(row.state == "settled" for row in stored.units.values())


def entries(machine: Machine, author: PeerId, kind: type[Any]) -> list[Any]:
    """Return an author's entries of one kind, from the frames that a machine has stored."""
    frames = [unseal(sealed) for sealed in machine.disk.frames.values()]
    return [
        entry
        for frame in frames
        if isinstance(frame, VerifiedFrame) and frame.author == author
        for entry in frame.frame.entries
        if isinstance(entry, kind)
    ]


def run(*arguments: str) -> int:
    with pytest.raises(SystemExit) as end:
        cli.main(list(arguments))
    return int(end.value.code or 0)
