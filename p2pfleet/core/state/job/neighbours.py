"""Admission control: jobs that are left to the publisher's neighbours (``protocol/shards.md``).

If the connected volunteers fill the publisher's upload, or a job takes a few minutes, hundreds more
only compete for its units. A manifest says so by a reserved value of ``trust.step_ms``, because
released volunteers could not read a new field.
"""

from collections.abc import Sequence
from typing import NamedTuple

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import Trust
from p2pfleet.core.rules import shards as sharding
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.wire.messages import Manifest

EVERYBODY = Trust().step_ms
NEIGHBOURS = EVERYBODY + 1
ONE_SLOT_EACH = EVERYBODY + 2

NEIGHBOURS_MIN = sharding.MATES_MAX
"""A publisher with so many has stopped looking, so there may be any number of others."""
CONNECTIONS = 50
"""The most that a node keeps by default."""
SHARDS_MIN = 2
"""Neighbours need not know each other, and only the members of several shards look for mates."""
MARGIN = 2
"""Allows for inputs that compress, and for slower volunteers."""
SHORT_MS = 150_000
"""About the time in which others would get the model, and deliver their last outputs."""
STANDBY_MS = 8 * 3_600_000
"""The others join evenly over this time, in case the neighbours do not work."""

_BYTES_A_MS = 125  # at 1 Mbit/s


class Supply(NamedTuple):
    """What a publisher has for a job.

    Attributes:
        crowd: How many volunteers there seem to be.
        slots: Those of each connected volunteer that is available.
        publisher_cores: The cores on which the publisher computes.
        upload_mbit: Its upload rate.
    """

    crowd: int
    slots: Sequence[int]
    publisher_cores: int
    upload_mbit: float


class Plan(NamedTuple):
    """A manifest's ``shards``, and the ``crowd`` and ``step_ms`` of its ``trust``."""

    shards: int
    crowd: int
    step_ms: int = EVERYBODY


def plan(supply: Supply, units: int, unit_ms: int, replicas: int, total_bytes: int) -> Plan:
    """Return the default plan for ``units`` that take ``unit_ms``, ``replicas`` times each."""
    connected, once_ms = len(supply.slots), units * unit_ms
    many = connected >= NEIGHBOURS_MIN and units >= SHARDS_MIN * sharding.CROWD
    judged = many and total_bytes > SMALL_BYTES
    upload_ms = total_bytes / (supply.upload_mbit * _BYTES_A_MS)
    if judged and MARGIN * replicas * once_ms <= connected * upload_ms:
        return Plan(SHARDS_MIN, connected, ONE_SLOT_EACH)
    short_alone = once_ms < SHORT_MS * supply.publisher_cores
    if short_alone or (judged and replicas * once_ms <= SHORT_MS * sum(supply.slots)):
        shards = max(sharding.count_for(connected, units), SHARDS_MIN if many else 0)
        return Plan(shards, min(supply.crowd, CONNECTIONS), NEIGHBOURS)
    return Plan(sharding.count_for(supply.crowd, units, unit_ms), supply.crowd)


def standby_ms(manifest: Manifest, peer: PeerId) -> int:
    """Return how long a volunteer that is not connected to the publisher waits to open a job."""
    if manifest.trust.step_ms not in (NEIGHBOURS, ONE_SLOT_EACH):
        return 0
    ticket = int.from_bytes(sharding.rank(manifest.salt, manifest.shards, peer)[:8], "big")
    return STANDBY_MS * ticket >> 64


def slots_for(manifest: Manifest, fitting: int) -> int:
    """Return for how many slots a volunteer claims units, of those ``fitting`` its memory."""
    return min(1, fitting) if manifest.trust.step_ms == ONE_SLOT_EACH else fitting
