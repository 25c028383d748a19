"""Placement of the replicas of a job's blobs (``protocol/custody.md``).

There is no coordinator: the eligible peers with the lowest hash ranks keep a blob, and every peer
can compute the ranks. A peer that is absent, refuses or has no room is skipped after a delay.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache

from p2pfleet.core.model.ids import Digest, JobId, PeerId

COPIES = 3
"""The number of replicas of a blob, besides the publisher's."""

SAMPLE_BYTES = 64 * 1024
"""The largest range that a challenge asks for."""

SMALL_BYTES = 2**20
"""Without a host, voters keep the packs of a job with at most so many bytes of inputs unasked."""

STEP_MS = 10_000
SLOW_BYTES_PER_MS = 256

_RANK = b"p2pfleet-custody-1:"


@lru_cache(maxsize=4_096)
def rank(job: JobId, digest: Digest, peer: PeerId) -> bytes:
    """Return the rank of ``peer`` as a keeper of a blob. Lower ranks come first."""
    return hashlib.sha256(_RANK + job + digest + peer).digest()


def place(job: JobId, digest: Digest, peer: PeerId, others: Iterable[PeerId], most: int = 0) -> int:
    """Count those of ``others`` that rank before ``peer`` for a blob; up to ``most``, unless 0."""
    own, before = rank(job, digest, peer), 0
    for other in others:
        if rank(job, digest, other) < own and (before := before + 1) == most:
            break
    return before


def step_ms(length: int) -> int:
    """Return how long the next rank waits for a peer that may be fetching ``length`` bytes."""
    return STEP_MS + length // SLOW_BYTES_PER_MS


def wait_ms(place: int, missing: int, length: int) -> int:
    """Return how long ``missing`` copies must be lacking before candidate ``place`` fetches one."""
    return max(0, place - missing + 1) * step_ms(length)


def meant(missing: int, short_ms: int, length: int) -> int:
    """Return how many candidates should fetch a blob after ``short_ms`` of shortage."""
    return missing + short_ms // step_ms(length) if missing > 0 else 0
