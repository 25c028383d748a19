"""Follow the rows of a task from a job that ended without their results to the part that has them.

A row index is never rewritten, and so goes on naming the first job. The later part lists the items
that it took over instead, and readers forward each row along those lists.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, groupby

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from p2pfleet.publishing.records.task_record import Moved, Part
from p2pfleet.publishing.records.usage import packed, unpacked

Items = NDArray[np.int64]


def moved(items: Iterable[tuple[str, int]]) -> tuple[Moved, ...]:
    """Describe a part whose items are these ``items`` of other jobs, in this order."""
    runs = ((job, [item for _, item in run]) for job, run in groupby(items, lambda one: one[0]))
    steps = ((job, np.diff(numbers, prepend=0).astype("<i4")) for job, numbers in runs)
    return tuple(Moved(job, zlib.compress(each.tobytes())) for job, each in steps)


def _moves(parts: Sequence[Part]) -> Iterator[tuple[int, Items, int, Items]]:
    """Yield each move, oldest first: the old part's place and items, and then the new one's."""
    places = {part.job: place for place, part in enumerate(parts)}
    for place, part in enumerate(parts):
        start = 0
        for job, steps in part.moved:
            items = np.frombuffer(zlib.decompress(steps), "<i4").cumsum(dtype=np.int64)
            if job in places:  # a further run forgets the jobs that an earlier one reused
                yield places[job], items, place, np.arange(start, start + len(items))
            start += len(items)


def with_uses_moved(parts: Sequence[Part]) -> tuple[Part, ...]:
    """Count each row for the last part that took its item over. Doing it twice changes nothing."""
    found = list(parts)
    for old, items, new, places in _moves(parts) if any(part.moved for part in parts) else ():
        source = unpacked(found[old].uses, found[old].items)
        if source[items].any():
            target = unpacked(found[new].uses, found[new].items)
            target[places] += source[items]
            source[items] = 0
            left = packed(source) if source.any() else b""
            found[old] = replace(found[old], uses=left, whole=False)
            found[new] = replace(found[new], uses=packed(target))
    return tuple(found)


def last_places(parts: Sequence[Part]) -> Items | None:
    """Map each item of ``parts``, numbered through, to its last place; ``None`` if none moved."""
    if not any(part.moved for part in parts):
        return None
    firsts = [0, *accumulate(part.items for part in parts)]
    places = np.arange(firsts[-1])
    for old, items, new, taken in reversed(list(_moves(parts))):
        places[firsts[old] + items] = places[firsts[new] + taken]
    return places
