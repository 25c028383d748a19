"""Admission control: jobs that are left to the publisher's neighbours (``protocol/shards.md``).

If the connected volunteers fill the publisher's upload, or finish a job in a few minutes, hundreds
more only compete for its units. A manifest says so by a pair of ``shards`` and ``crowd`` that no
other job has, so volunteers of all versions can still read it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules import shards as sharding
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.wire.messages import Manifest

NEIGHBOURS_MIN = sharding.MATES_MAX
"""A publisher with so many has stopped looking, so there may be any number of others."""
MARGIN = 2
"""Allows for inputs that compress, and for slower volunteers."""
SHORT_MS = 150_000
"""About the time in which others would get the model, and deliver their last outputs."""
FULL = 2 * sharding.MATES_MAX
"""With so many neighbours, a publisher has hardly a connection left for others."""
STANDBY_MS = 8 * 3_600_000
"""The others join evenly over this time, in case the neighbours do not work."""

_BYTES_A_MS = 125  # at 1 Mbit/s


class Plan(NamedTuple):
    """A manifest's ``shards`` and ``crowd``."""

    shards: int
    crowd: int


UPLOAD_BOUND = Plan(2, 64)
"""The neighbours give one slot each."""
SHORT = Plan(3, 96)
"""The neighbours give all their slots."""


def plan(
    crowd: int, slots: Sequence[int], units: int, unit_ms: int, replicas: int, upload_ms: float
) -> Plan:
    """Return the default plan of a job.

    Args:
        crowd: How many volunteers there seem to be.
        slots: Those of each connected volunteer that can run the job.
        units: The job's units.
        unit_ms: The time of one execution.
        replicas: The executions of a unit.
        upload_ms: The result of :func:`upload_ms`.
    """
    shards, work_ms = sharding.count_for(crowd, units, unit_ms), replicas * units * unit_ms
    if upload_ms and len(slots) >= NEIGHBOURS_MIN and units >= SHORT.shards * sharding.CROWD:
        if MARGIN * work_ms <= len(slots) * upload_ms:
            return UPLOAD_BOUND
        if work_ms <= SHORT_MS * sum(slots):
            return SHORT
        if len(slots) >= FULL:  # earlier jobs may have left out the others, and not seen them
            shards = max(shards, min(len(slots) // sharding.STAFF_MIN, units // sharding.CROWD))
    return for_all(shards, crowd)


def upload_ms(total_bytes: int, mbit: float) -> float:
    """Return the time to send a job's inputs; 0 if they are so few that anybody may take part."""
    return 0.0 if total_bytes <= SMALL_BYTES else total_bytes / (mbit * _BYTES_A_MS)


def for_all(shards: int, crowd: int) -> Plan:
    """Return the plan of a job that every volunteer opens at once."""
    return Plan(shards, crowd - ((shards, crowd) in (UPLOAD_BOUND, SHORT)))


def _stated(manifest: Manifest) -> Plan | None:
    large = manifest.total_bytes > SMALL_BYTES
    return Plan(manifest.shards, manifest.trust.crowd) if large else None


def standby_ms(manifest: Manifest, peer: PeerId) -> int:
    """Return how long a volunteer that is not connected to the publisher waits to open a job."""
    if _stated(manifest) not in (UPLOAD_BOUND, SHORT):
        return 0
    ticket = int.from_bytes(sharding.rank(manifest.salt, manifest.shards, peer)[:8], "big")
    return STANDBY_MS * ticket >> 64


def slots_for(manifest: Manifest, fitting: int) -> int:
    """Return for how many slots a volunteer claims units, of those ``fitting`` its memory."""
    return min(1, fitting) if _stated(manifest) == UPLOAD_BOUND else fitting
