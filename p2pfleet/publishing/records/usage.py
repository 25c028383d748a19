"""Track which results of a job a task's table uses when rows are reused or duplicated."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec

from p2pfleet.core.errors import Malformed

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

type Uses = NDArray[np.int64]
"""For each item, the rows of the table that it answers, and how many of them are distinct."""

Count = Annotated[int, msgspec.Meta(ge=1, lt=2**40)]

KEY_BYTES: Final = 16
KEY_ENTRY: Final = struct.Struct(f"<{KEY_BYTES}sIi")
"""A key, and the item and offset of its row, as a client hands them to its node."""
WHOLE_UNIT: Final = -1
"""The offset of a key that covers all rows of an item. A key that leaves out an answer's token
limit has this offset minus that limit."""


class Found(NamedTuple):
    """Where an earlier ``job`` has a row's result, or will have it if it is not ``settled``.

    A settled answer has so many ``tokens``, and has ``ended`` if the last is an end token.
    """

    job: str
    item: int
    offset: int
    settled: bool
    tokens: int = 0
    ended: bool = False


class RowFolder(NamedTuple):
    """A data folder that may have rows. If it ``is_local``, this machine has computed them all.

    The subfolder of an earlier key is ``inside`` the data folder that has the index of its rows.
    """

    path: Path
    is_local: bool
    inside: Path | None = None


def packed(uses: Uses) -> bytes:
    """Compress the uses of one job."""
    return zlib.compress(uses.astype("<u4").tobytes())


def unpacked(data: bytes, items: int) -> Uses:
    """Undo :func:`packed` for a job of ``items``. Empty ``data`` means that none is used.

    Raises:
        Malformed: The data does not describe such a job.
    """
    import numpy as np

    try:
        raw = zlib.decompressobj().decompress(data, 8 * items + 1) if data else bytes(8 * items)
        uses = np.frombuffer(raw, "<u4").reshape(items, 2).astype(np.int64)
    except (zlib.error, ValueError) as error:
        raise Malformed(f"it does not count the rows of {items} units") from error
    if (uses[:, 1] > uses[:, 0]).any() or uses[uses[:, 1] == 0].any():
        raise Malformed("its distinct rows do not fit its rows")
    return uses


class Usage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The field ``usage`` of a report (``protocol/results.md``).

    Attributes:
        task: The task's id, which is that of no job if all its rows were reused.
        name: The task's name.
        parts: What :func:`packed` gives for each part.
        repeats: For each number above 1, how many results answer that many equal rows.
    """

    task: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    name: str
    parts: tuple[bytes, ...]
    repeats: dict[Count, Count]

    def uses(self, sizes: Sequence[int]) -> Uses:
        """Return the uses of all parts, which have ``sizes`` items. Raises :class:`Malformed`."""
        import numpy as np

        if len(sizes) != len(self.parts):
            raise Malformed(f"it does not describe {len(sizes)} parts")
        uses = np.concatenate([*map(unpacked, self.parts, sizes, strict=True)])
        rows, distinct = uses.sum(axis=0).tolist()
        if rows - distinct != sum((n - 1) * count for n, count in self.repeats.items()):
            raise Malformed("its equal rows do not add up")
        return uses


def each_once(rows: Sequence[int]) -> Uses:
    """Return the uses of items that have these ``rows``, if a table has each result once."""
    import numpy as np

    return np.array([rows, rows], np.int64).T


def most_rows(results: int, repeats: Mapping[int, int]) -> int:
    """Return the most rows that so many ``results`` can answer: the most repeated ones."""
    rows = 0
    for times in sorted(repeats, reverse=True):
        taken = min(results, repeats[times])
        rows, results = rows + taken * times, results - taken
    return rows + results
