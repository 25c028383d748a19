"""A task's input as a whole: its size, how much of it was read, and a sample of it."""

import os
import random
import time
from collections.abc import Generator, Iterable, Iterator, Mapping, Sized
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.tables.inputs.formats import is_table
from p2pfleet.tasks.input_state import InputState
from p2pfleet.tasks.listing import Listing
from p2pfleet.tasks.medium import TEXTS, Medium
from p2pfleet.tasks.sources import Chunk, names_a_column, read_source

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
        limit: Take only so many rows, files or recordings from the start.
        state: Keeps the input as it is when it is first read.
        done: The items that the task has finished reading.
        task_s: The time that the task has spent on them, after its first chunk.
    """

    source: object
    sheet: str | None = None
    header: int | str | None = None
    sample: bool = False
    medium: Medium = TEXTS
    limit: int | None = None
    state: InputState = field(default_factory=InputState)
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
        with closing(self._limited(self._open(notes, **how))) as chunks:
            for chunk in _sampled(chunks, total, runs, length) if self.sample else chunks:
                if not self._is_iterator:  # whose files may be temporary
                    self.state.watch(chunk, self.medium)
                began = time.monotonic()
                yield chunk
                self.task_s += time.monotonic() - began if self.done.items else 0
                self.done = self._add(self.done, chunk)
        notes += [self.state.left_out] if self.state.left_out else []

    def reread(self) -> Generator[Chunk]:
        """Yield all rows while :meth:`read` is under way, unless that would use them up.

        It ignores the limit, so that a choice made from these rows is that of a full run.
        """
        stored = isinstance(self.source, str | os.PathLike | Sized)
        if stored and not isinstance(self.source, Iterator):
            no_cells: dict[str, Any] = {} if self.medium.in_files else {"choose": lambda table: []}
            if self.medium.split:  # the named cells may be documents
                no_cells["choose"] = lambda table: sum(map(table.find, self._names), list[str]())
            yield from self._open([], names=self._names, **no_cells)

    @property
    def is_slow_to_count(self) -> bool:
        """Whether :attr:`size` may have to parse a large table."""
        size = _bytes(self.source)
        if isinstance(self._pinned, Listing) and self._pinned.has_tables:
            size = sum(_bytes(path) for _, path in self._pinned.files())
        return size > QUICK_TABLE_BYTES and not self.medium.in_files

    @cached_property
    def size(self) -> Size | None:
        """The size of the input up to the limit; ``None`` for an iterator, or if reading fails."""
        source, size = self.source, Size()
        is_counted = isinstance(source, Sized) and not (self.medium.split and self._names)
        if is_counted and isinstance(source, Sized) and not isinstance(source, str | list | tuple):
            # Its items may be costly to make, as those of a data set are.
            count = min(len(source), self.limit or len(source))
            return None if self.medium.windowed else Size(count, count)
        with suppress(P2pfleetError):  # the task reports it when it gets there
            for chunk in self._limited(self.reread()):
                size = self._add(size, chunk)
            return size if size.items else None
        return None

    def _open(self, notes: list[str], **how: Any) -> Generator[Chunk]:
        how |= {"medium": self.medium, "sheet": self.sheet, "header": self.header}
        source: Any = self._pinned
        if self._is_iterator and self.limit:  # a further item would be lost, or never come
            source = (item for _, item in zip(range(self.limit), source, strict=False))
        chunks = read_source(source, self._columns, notes, **how)
        return self.medium.split(chunks) if self.medium.split else chunks

    @cached_property
    def _pinned(self) -> object:
        by_column = names_a_column(self._columns, self._names)
        return self.state.pin(self.source, self.medium, self.limit, by_column)

    @property
    def _is_iterator(self) -> bool:
        return isinstance(self.source, Iterator) and not is_table(self.source)

    def _limited(self, chunks: Generator[Chunk]) -> Generator[Chunk]:
        """Yield the rows up to the limit, find out whether more follow, and close ``chunks``."""
        with closing(chunks):
            if (room := self.limit) is None:
                yield from chunks
                return
            for chunk in chunks:
                yield _rows(chunk, 0, min(room, len(chunk.items)))
                if (room := room - len(chunk.items)) <= 0:
                    break
            else:
                return
            with suppress(P2pfleetError):  # damage after the limit is left to a full run
                if not (room or self._is_iterator or next(chunks, None)):
                    return
        noun = "file" if chunk.of_files and not self.medium.split else "row"
        rows = f"{noun} is" if self.limit == 1 else f"{self.limit:,} {noun}s are"
        self.state.left_out = f"only the first {rows} taken ({option('limit', self.limit)})"

    def _add(self, size: Size, chunk: Chunk) -> Size:
        weight = sum(map(_bytes, chunk.items)) if self.medium.windowed else len(chunk.items)
        return Size(size.items + len(chunk.items), size.weight + weight)


def _bytes(item: object) -> int:
    with suppress(OSError, ValueError):
        if isinstance(item, str | os.PathLike):
            return max(1, Path(item).stat().st_size)
    return max(1, len(item)) if isinstance(item, bytes) else 1


def _rows(chunk: Chunk, low: int, high: int) -> Chunk:
    return replace(chunk, items=chunk.items[low:high], columns=chunk.columns[low:high])


def _sampled(chunks: Iterable[Chunk], total: int, runs: int, length: int) -> Iterator[Chunk]:
    """Take a stratified sample: ``length`` consecutive rows from each of ``runs`` equal ranges."""
    draw, first = random.Random(0).randint, 0  # noqa: S311
    starts = [draw(total * at // runs, total * (at + 1) // runs - length) for at in range(runs)]
    for chunk in chunks:
        for start in starts:
            low, high = max(0, start - first), min(len(chunk.items), start + length - first)
            if low < high:
                yield _rows(chunk, low, high)
        first += len(chunk.items)
