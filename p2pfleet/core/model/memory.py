"""Account for the memory of sandbox children that share weights (``protocol/weights.md``)."""

from collections.abc import Container, Hashable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from p2pfleet.core.model.job import Limits

ONE_COPY: Final = "one_copy"
"""Among the needs of an offer: the node holds packed weights in place of those they were made from.
No job declares it."""
COPIED_CACHES: Final = 4
"""Reading a prompt takes about so many times its KV cache if each call copies that."""
SMALL_CACHE_BYTES: Final = 256 * 2**20
"""Up to this size a job allows for those copies, and does not need ``in_place``."""


def stating_packed(limits: Limits, packed_bytes: int) -> Limits:
    """Return ``limits`` of whole MiB with one byte less for each MiB of packed weights in them.

    A manifest is signed and stored, so it takes no further field.
    """
    return replace(limits, memory_bytes=limits.memory_bytes - (packed_bytes >> 20))


def as_held(limits: Limits, accepts: Container[str]) -> Limits:
    """Return what a job's ``limits`` count as on a node that ``accepts`` these needs."""
    packed_mb = -limits.memory_bytes % 2**20
    if ONE_COPY not in accepts or 2 * packed_mb >= limits.memory_mb:
        return limits
    return replace(limits, memory_bytes=(limits.memory_mb - packed_mb) << 20)


class Sharing(NamedTuple):
    """The parts of a job's memory limit that the children of a family hold once.

    Attributes:
        weights_bytes: The weights beside the model.
        packed_bytes: onnxruntime's packed copy of them, which is no larger. A family holds it in
            place of the tensors that it was made from.
    """

    weights_bytes: int = 0
    packed_bytes: int = 0

    def own_bytes(self, limit_bytes: int) -> int:
        """Return what a memory limit leaves to each child."""
        return limit_bytes - self.weights_bytes - self.packed_bytes


UNSHARED: Final = Sharing()


class CacheSize(NamedTuple):
    """The memory of one text of a language model: for each token, and for its states."""

    token_bytes: int
    state_bytes: int = 0


class Family(NamedTuple):
    """Children that are charged once for what they share. ``name`` tells families apart."""

    name: Hashable
    sharing: Sharing


class Charge(NamedTuple):
    """A child with the memory limit ``limit_bytes``, alone or in a family."""

    limit_bytes: int
    family: Family = Family(None, UNSHARED)


def slots_that_fit(total_bytes: int, limit_bytes: int, sharing: Sharing = UNSHARED) -> int:
    """Return how many children of one family fit into ``total_bytes``; at least one."""
    return max(1, (total_bytes - sharing.weights_bytes) // sharing.own_bytes(limit_bytes))


def charged_bytes(charges: Iterable[Charge]) -> int:
    """Return the most memory that these children hold together."""
    each = list(charges)
    once = sum(family.sharing.weights_bytes for family in {one.family for one in each})
    return once + sum(one.family.sharing.own_bytes(one.limit_bytes) for one in each)
