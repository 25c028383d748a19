"""Account for the memory of sandbox children that share weights (``protocol/weights.md``)."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple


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
