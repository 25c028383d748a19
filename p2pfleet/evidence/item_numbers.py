"""Map between a job's items (model calls) and its units, on which volunteers vote.

A unit is a batch of items. A plain unit is a batch of one whose output is the item's bare bundle;
``Batching.split`` and ``Batching.join`` hide that difference.
"""

from collections.abc import Sequence
from typing import NamedTuple, cast

import msgspec

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import MAX_BLOB_BYTES, RunOptions, units_text
from p2pfleet.core.wire.batches import MAX_RECORD_BYTES, Item, decode_batch, encode_batch
from p2pfleet.core.wire.messages import Manifest

NOT_A_BATCH = "output: the certified output is not a valid batch"


class Failure(NamedTuple):
    """A failed item and the reason."""

    item: int
    reason: str


class Batching(msgspec.Struct, frozen=True):
    """A job of ``items`` items in batches of ``size``. A ``size`` of 0 means plain units."""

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
        """Return the items of a unit."""
        size = self.size or 1
        return range(unit * size, min((unit + 1) * size, self.items))

    def unit_of(self, item: int) -> int:
        """Return the unit that holds an item."""
        return item // (self.size or 1)

    @property
    def item_bytes_max(self) -> int:
        """The size limit of one item's outputs."""
        return MAX_RECORD_BYTES if self.size else MAX_BLOB_BYTES

    def split(self, unit: int, output: bytes) -> list[Item]:
        """Return the items in the decrypted output of a unit."""
        return items_in(output, len(self.span(unit))) if self.size else [output]

    def join(self, items: Sequence[Item]) -> bytes:
        """Return the output that holds ``items``. A plain unit cannot hold a failure."""
        return encode_batch(items) if self.size else cast("bytes", items[0])

    def label(self, unit: int) -> str:
        """Name a unit by its items, which commands call units: ``units 300 to 399``."""
        return units_text(self.span(unit))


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
