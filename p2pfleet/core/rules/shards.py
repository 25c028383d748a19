"""Assignment of units to shards, and of shards to volunteers (``protocol/shards.md``).

A job's units are shuffled by its salt and cut into equal parts. Volunteers prefer shards by
rendezvous hashing (Thaler and Ravishankar, 1998), so one that joins or leaves moves no other,
unless a shard becomes overfull or deserted.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from math import gcd

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import MAX_SHARDS
from p2pfleet.core.rules.sortition import TICKETS

CROWD = 16
"""The planned number of volunteers per shard."""

MATES_MAX = 24
"""The capacity of a shard. Beyond it, the lowest ranks stay."""

SERVED_MAX = 2
"""The most shards of one job that a volunteer serves at a time."""

REPORTERS = 3
"""The number of members that report a shard's state, and keep its frames when it is done."""

ENOUGH_MS = 60_000
"""An idle volunteer moves only to a shard whose members have more work than this."""

HELPERS = 4
"""The volunteers first called to a starving shard, for each one that it lacks."""

STAFF_MIN = 4
UNSEEN_SHARDS = 32
"""The most shards for volunteers that may come later: room for about 500."""
SHARD_WORK_MS = CROWD * 300_000
"""The work per shard of a long job: ten minutes for its volunteers, at two replicas."""

AGGREGATORS_FROM = 4
"""With fewer shards, the publisher can stay connected to all volunteers."""
SLOT_MS = 25
DELIVERY_MIN_MS = 5_000

_RANK = b"p2pfleet-shard-1:"
_MEETING = b"p2pfleet-meeting-1:"
_SHUFFLE = b"p2pfleet-shuffle-1:"


def count_for(volunteers: int, units: int, unit_ms: int = 0) -> int:
    """Return the number of shards for a job.

    Args:
        volunteers: How many the publisher sees. There may be many more, now or later, and a long
            job gets room for them.
        units: The job's units. A shard has one for each of its volunteers at least.
        unit_ms: How long one execution takes; 0 if that is not known.
    """
    room = min(max(UNSEEN_SHARDS, volunteers // STAFF_MIN), units * unit_ms // SHARD_WORK_MS)
    shards = max(volunteers // CROWD, room)
    return max(1, min(shards, units // CROWD, MAX_SHARDS))


def delivery_ms(shards: int) -> int:
    """Return how often each shard aggregator dials the publisher; 0 if the job has none."""
    return max(DELIVERY_MIN_MS, SLOT_MS * shards) if shards >= AGGREGATORS_FROM else 0


@lru_cache(maxsize=256)
def shuffle(salt: bytes, units: int) -> tuple[int, int]:
    """Return the step and start of the permutation ``u -> (step * u + start) % units``.

    Both come from a hash of the salt; the step is raised until it is coprime to ``units``.
    """
    drawn = hashlib.sha256(_SHUFFLE + salt).digest()
    step = int.from_bytes(drawn[:8], "big") % units
    while gcd(step, units) != 1:
        step = (step + 1) % units
    return step, int.from_bytes(drawn[8:16], "big") % units


def shard_of(salt: bytes, units: int, shards: int, unit: int) -> int:
    """Return a unit's shard. Shards are near-equal slices of the shuffled units."""
    if shards == 1:
        return 0
    step, start = shuffle(salt, units)
    return (step * unit + start) % units * shards // units


def units_of(salt: bytes, units: int, shards: int, shard: int) -> list[int]:
    """Return the units of a shard, ascending."""
    if shards == 1:
        return list(range(units))
    step, start = shuffle(salt, units)
    back = pow(step, -1, units) if units > 1 else 0
    first, end = -(-shard * units // shards), -(-(shard + 1) * units // shards)
    return sorted((place - start) * back % units for place in range(first, end))


def size_of(units: int, shards: int, shard: int) -> int:
    """Return the number of units in a shard."""
    return -(-(shard + 1) * units // shards) + (-shard * units // shards)


def rank(salt: bytes, shard: int, peer: PeerId) -> bytes:
    """Return a peer's rank for a shard. Lower ranks come first."""
    return hashlib.sha256(_RANK + salt + shard.to_bytes(8, "big") + peer).digest()


def preference(salt: bytes, shards: int, peer: PeerId) -> list[int]:
    """Return all shards in the order in which ``peer`` would serve them."""
    return sorted(range(shards), key=lambda shard: rank(salt, shard, peer))


def reporters(salt: bytes, shard: int, peers: Iterable[PeerId]) -> list[PeerId]:
    """Return the lowest-ranked ``peers``, which report the shard's state."""
    return sorted(peers, key=lambda peer: rank(salt, shard, peer))[:REPORTERS]


def crowded_out(salt: bytes, shard: int, peer: PeerId, mates: Sequence[PeerId]) -> bool:
    """Whether lower-ranked ``mates`` fill the shard, so that ``peer`` must leave."""
    if len(mates) < MATES_MAX:
        return False
    mine = rank(salt, shard, peer)
    return sum(rank(salt, shard, mate) < mine for mate in mates) >= MATES_MAX


def meeting_key(job: JobId, shard: int) -> bytes:
    """Return the DHT provider key, a SHA-256 multihash, under which a shard's members meet."""
    return b"\x12\x20" + hashlib.sha256(_MEETING + job + shard.to_bytes(8, "big")).digest()


def common_order(salt: bytes, shard: int) -> bytes:
    """Return the tie-breaker among starving shards. All peers share it, so helpers meet."""
    return hashlib.sha256(_RANK + salt + shard.to_bytes(8, "big")).digest()


def called(
    salt: bytes, shard: int, peer: PeerId, lacking: int, volunteers: int, doublings: int
) -> bool:
    """Whether ``peer`` is called to help a starving shard.

    About ``HELPERS * lacking * 2**doublings`` of the ``volunteers`` are. A large network thus does
    not overrun an abandoned shard, and in a small one everybody is soon called.
    """
    wanted = HELPERS * lacking << min(doublings, 32)
    if wanted >= volunteers:
        return True
    ticket = int.from_bytes(rank(salt, shard, peer)[:8], "big")
    return ticket < TICKETS * wanted // volunteers


def lacking(open_units: int, replicas: int, unit_ms: int, members: int) -> int:
    """Return how many more volunteers a shard needs to finish within ``ENOUGH_MS``."""
    work_ms = open_units * replicas * unit_ms
    return max(0, -(-work_ms // ENOUGH_MS) - members)


def most_starving(salt: bytes, members: Mapping[int, int]) -> list[int]:
    """Order starving shards for helping: those with the most ``members`` first."""
    return sorted(members, key=lambda shard: (-members[shard], common_order(salt, shard)))
