"""Give each window of a recording a row, and each part of its output a row of results."""

from __future__ import annotations

import json
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pfleet.core.errors import option
from p2pfleet.extras import require
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.row_index import ROW_DATA, ROW_SOURCE, ResultColumns, printable
from p2pfleet.tasks.medium import SOUNDS
from p2pfleet.tasks.sound.findings import MERGE_S, Findings, Remark
from p2pfleet.tasks.sources import BadItem, Chunk

if TYPE_CHECKING:
    from p2pfleet.tasks.builder import JobBuilder

PACKAGES = ("soundfile", "soxr")
RECORDING, NAME = "p2pfleet.recording", "p2pfleet.name"
"""Results that files do not show: a recording's number in the input, and its file's name."""
START, END = "start", "end"

_CHUNK_WINDOWS = 8


class Window(NamedTuple):
    """The samples ``start`` to ``end`` of a recording.

    ``item`` is for the task's encoder, and ``more`` is JSON for its results.
    """

    item: object
    start: int
    end: int | None
    more: Any = None


class WindowSpan(NamedTuple):
    """A window as the row index has it. The row of a fault that ends a recording has no ``end``."""

    recording: int
    name: str
    start: int
    end: int | None
    more: Any

    @classmethod
    def of(cls, data: str | None) -> WindowSpan:
        """Read a row's ``ROW_DATA``."""
        return cls(*json.loads(data or ""))


class NothingToSend(BadItem):
    """No part of a recording is worth a window. Its one row gets ``more``."""

    more: Any = None


Cut = Callable[[Iterator[Array]], Iterator[Window]]
"""Cuts blocks of samples into windows, or raises :class:`BadItem` if none is worth sending."""


def read_windows(
    job: JobBuilder, column: str | None, rate: int, cut: Cut, track: int | None = None
) -> Iterator[Chunk]:
    """Yield a row for each window of the job's recordings, for each gap, and for each fault."""
    for module in PACKAGES:
        require(module, "reading sound")
    import pyarrow as pa

    numbers, done = count(), 0
    remarked: dict[Remark, tuple[str, int]] = {}
    for chunk in job.read({"column": column}, SOUNDS):
        # A file's content is not repeated in each of its rows.
        embedded = [name for name in chunk.read if "binary" in str(chunk.columns[name].type)]
        carried = chunk.columns.drop_columns(embedded)
        for (at, item), number in zip(enumerate(chunk.items), numbers, strict=False):
            name = os.fspath(item) if isinstance(item, str | os.PathLike) else f"row {number + 1}"
            name = printable(chunk.name(at, number) if chunk.of_files else name)
            found = Findings()
            windows = _windows(item, rate, track, found, cut, lambda: job.progress(done))  # noqa: B023
            while some := list(islice(windows, _CHUNK_WINDOWS)):
                data = pa.array([json.dumps([number, name, *one[1:]]) for one in some])
                columns = expanded(carried, [at] * len(some), {ROW_DATA: data})
                items = [one.item for one in some]
                done += len(some)
                yield replace(chunk, items=items, columns=columns, numbers=[number] * len(some))
            for remark in found.remarks:
                first, total = remarked.get(remark, (name, 0))
                remarked[remark] = first, total + 1
    for remark in filter(remarked.__contains__, Remark):
        first, total = remarked[remark]
        which = f"{first} and {total - 1:,} more" if total > 1 else first
        messages = job.warnings if remark is Remark.LEFT_OUT else job.notes
        messages.append(remark.value.format(which=which, track=option("track")))


def _windows(
    item: object,
    rate: int,
    track: int | None,
    found: Findings,
    cut: Cut,
    progress: Callable[[], None],
) -> Iterator[Window]:
    """Yield the windows and gaps by their starts, and then any fault that ended the recording."""
    from p2pfleet.tasks.sound.reader import read_sound

    faults, length = [item] if isinstance(item, BadItem) else [], 0

    def blocks() -> Iterator[Array]:
        nonlocal length
        try:
            for block in () if faults else read_sound(item, rate, track, found):
                length += len(block)
                progress()
                yield block
        except BadItem as fault:
            read = f" (after {length / rate:.1f} s)" if length else ""
            faults.append(BadItem(f"{fault}{read}"))

    held: deque[Window] = deque()

    def in_order(read_s: float) -> Iterator[Window]:
        """A gap near the reader's position may still grow, so a few later windows wait for it."""
        while held or (found.gaps and read_s == inf):
            is_due = found.gaps and (not held or found.gaps[0].start * rate <= held[0].start)
            if is_due and found.gaps[0].end + MERGE_S < read_s:
                gap = found.gaps.pop(0)
                yield Window(BadItem(str(gap)), round(gap.start * rate), round(gap.end * rate))
            elif is_due and len(held) <= _CHUNK_WINDOWS:
                return
            else:
                yield held.popleft()

    try:
        for window in cut(blocks()):
            held.append(window)
            yield from in_order(length / rate)
    except BadItem as fault:
        faults.append(fault)
        length = length if len(faults) > 1 else 0
    yield from in_order(inf)
    if faults:
        yield Window(faults[0], length, None, getattr(faults[-1], "more", None))


def placed(
    places: Sequence[WindowSpan],
    rows: Sequence[tuple[int, int, int | None]],
    about: Mapping[str, Any],
) -> ResultColumns:
    """Return the first columns of ``rows``: each has its window's index, a start and an end."""

    def seconds(samples: Sequence[int | None]) -> Array:
        times = np.array(samples, np.float64) / about["rate"]
        return np.ma.masked_invalid(times.round(6))

    return {
        ROW_SOURCE: np.array([at for at, _, _ in rows], np.int64),
        RECORDING: np.array([places[at].recording for at, _, _ in rows], np.int64),
        NAME: [places[at].name for at, _, _ in rows],
        START: seconds([start for _, start, _ in rows]),
        END: seconds([end for _, _, end in rows]),
    }
