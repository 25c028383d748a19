"""Nodes that differ from ours in one choice, to measure what that choice costs or saves.

    python tests/bench/variants.py NAME ARGUMENTS...    as ``p2pfleet ARGUMENTS...``

None of them is a setting of the product, and no target is judged by them.
"""

from __future__ import annotations

import sys
from dataclasses import replace

from p2pfleet.cli.main import cli
from p2pfleet.core.rules import claims
from p2pfleet.core.state.replication import custody
from p2pfleet.testnet.cluster import HERE, PROGRAM, Seat

SINGLE = "ours with leases of one unit"
UNKEPT = "ours without custodians"

_CHANGES = {
    SINGLE: [(claims, "LEASE_UNITS_MAX", 1), (claims, "LEASE_UNITS_FIRST", 1)],
    UNKEPT: [(custody, "COPIES", 0)],
}


def seat(name: str) -> Seat:
    """How a volunteer of that variant is started."""
    start = [sys.executable, __file__, name]
    return replace(HERE, command=lambda command: [*start, *command[len(PROGRAM) :]])


if __name__ == "__main__":
    for module, constant, value in _CHANGES[sys.argv[1]]:
        assert hasattr(module, constant), constant
        setattr(module, constant, value)
    cli.main(sys.argv[2:])
