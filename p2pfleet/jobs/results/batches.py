"""Map between a job's items, which users see, and the batches that the protocol certifies."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.batches import Item, decode_batch
from p2pfleet.core.wire.messages import Manifest

NOT_A_BATCH = "output: the certified output is not a valid batch"


class Failure(NamedTuple):
    """A failed item and the reason."""

    item: int
    reason: str


class Batching(msgspec.Struct, frozen=True):
    """A job of ``items`` items in batches of ``size``. With a ``size`` of 0, each is a unit."""

    items: int
    size: int = 0

    @classmethod
    def of(cls, options: RunOptions, manifest: Manifest) -> Batching:
        """Return the batching that a job's table declares.

        Raises:
            Malformed: The batches are not as many as the manifest's units.
        """
        if not options.batch:
            return cls(manifest.units)
        if -(-options.items // options.batch) != manifest.units:
            raise Malformed(f"its items do not make {manifest.units} batches")
        return cls(options.items, options.batch)

    def span(self, unit: int) -> range:
        """Return the items of a protocol unit."""
        size = self.size or 1
        return range(unit * size, min((unit + 1) * size, self.items))

    def batch_of(self, item: int) -> int:
        """Return the protocol unit that holds an item."""
        return item // (self.size or 1)

    def label(self, unit: int) -> str:
        """Name a protocol unit by its items, such as ``unit 3`` or ``units 300 to 399``."""
        span = self.span(unit)
        return f"units {span.start} to {span[-1]}" if len(span) > 1 else f"unit {span.start}"


def items_in(output: bytes, count: int) -> list[Item]:
    """Split a certified output. If its voters agreed on garbage, every item has failed."""
    try:
        return decode_batch(output, count)
    except Malformed:
        return [NOT_A_BATCH] * count


def failures_among(items: list[Item], span: range) -> list[Failure]:
    """Return the failures among the ``items`` of the batch ``span``."""
    pairs = zip(span, items, strict=True)
    return [Failure(number, item) for number, item in pairs if isinstance(item, str)]
