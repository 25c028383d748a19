"""A task's input as a whole: its size, how much of it was read, and a sample of it."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Generator, Iterable, Iterator, Mapping, Sized
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.tasks.medium import TEXTS, Medium
from p2pfleet.jobs.tasks.sources import Chunk, read_source

QUICK_TABLE_BYTES = 4 * 2**20


class Size(NamedTuple):
    """Some ``items``. Their ``weight`` is their number; for recordings, the bytes of the files."""

    items: int = 0
    weight: int = 0


@dataclass
class TaskInput:
    """The user's rows. The first three fields are arguments of ``read_source``.

    Attributes:
        sample: Read only some rows of a long input. It becomes false if all are read after all.
        done: The items that the task has finished reading.
        task_s: The time that the task has spent on them, after its first chunk.
    """

    source: object
    sheet: str | None = None
    header: int | str | None = None
    sample: bool = False
    medium: Medium = TEXTS
    done: Size = field(default_factory=Size)
    task_s: float = 0.0

    def read(
        self, columns: Mapping[str, str | None], notes: list[str], **how: Any
    ) -> Generator[Chunk]:
        """Yield the rows, or the sample. ``how`` has further arguments of ``read_source``."""
        self._columns, self._names = columns, how.get("names", ())
        runs, length = self.medium.sample
        total = self.size.items if self.sample and self.size else 0
        self.sample = total > 2 * runs * length
        with closing(self._open(notes, **how)) as chunks:
            for chunk in _sampled(chunks, total, runs, length) if self.sample else chunks:
                began = time.monotonic()
                yield chunk
                self.task_s += time.monotonic() - began if self.done.items else 0
                self.done = self._add(self.done, chunk)

    def reread(self) -> Iterator[Chunk]:
        """Yield all rows while :meth:`read` is under way, unless that would use them up."""
        stored = isinstance(self.source, str | os.PathLike | Sized)
        if stored and not isinstance(self.source, Iterator):
            no_cells: dict[str, Any] = {} if self.medium.in_files else {"choose": lambda table: []}
            yield from self._open([], names=self._names, **no_cells)

    @property
    def is_slow_to_count(self) -> bool:
        """Whether :attr:`size` may have to parse a large table."""
        return _bytes(self.source) > QUICK_TABLE_BYTES and not self.medium.in_files

    @cached_property
    def size(self) -> Size | None:
        """The size of the whole input; ``None`` for an iterator, or if reading it fails."""
        source, size = self.source, Size()
        if isinstance(source, Sized) and not isinstance(source, str | list | tuple):
            # Its items may be costly to make, as those of a data set are.
            return None if self.medium.windowed else Size(len(source), len(source))
        with suppress(P2pfleetError):  # the task reports it when it gets there
            for chunk in self.reread():
                size = self._add(size, chunk)
            return size if size.items else None
        return None

    def _open(self, notes: list[str], **how: Any) -> Generator[Chunk]:
        how |= {"medium": self.medium, "sheet": self.sheet, "header": self.header}
        return read_source(self.source, self._columns, notes, **how)

    def _add(self, size: Size, chunk: Chunk) -> Size:
        weight = sum(map(_bytes, chunk.items)) if self.medium.windowed else len(chunk.items)
        return Size(size.items + len(chunk.items), size.weight + weight)


def _bytes(item: object) -> int:
    with suppress(OSError, ValueError):
        if isinstance(item, str | os.PathLike):
            return max(1, Path(item).stat().st_size)
    return max(1, len(item)) if isinstance(item, bytes) else 1


def _sampled(chunks: Iterable[Chunk], total: int, runs: int, length: int) -> Iterator[Chunk]:
    """Take a stratified sample: ``length`` consecutive rows from each of ``runs`` equal ranges."""
    draw, first = random.Random(0).randint, 0  # noqa: S311
    starts = [draw(total * at // runs, total * (at + 1) // runs - length) for at in range(runs)]
    for chunk in chunks:
        for start in starts:
            low, high = max(0, start - first), min(len(chunk.items), start + length - first)
            if low < high:
                yield replace(chunk, items=chunk.items[low:high], columns=chunk.columns[low:high])
        first += len(chunk.items)
