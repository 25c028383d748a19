"""The names of a job's units, stored as runs so that a million regular names take no room."""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Any, overload

import msgspec
from msgspec import Meta

from p2pfleet.core.model.job import MAX_UNITS

_RANGE = re.compile(r"(.*)\[([0-9]{1,18}):([0-9]{1,18})\]", re.ASCII | re.DOTALL)
_NUMBER = re.compile(r"[0-9]{6,18}", re.ASCII)


class _Run(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """``count`` consecutive ranges ``stem[start:start + size]``; without a stem, numbers."""

    stem: str | None
    start: Annotated[int, Meta(ge=0)]
    size: int
    count: Annotated[int, Meta(ge=1)]

    def name(self, index: int) -> str:
        start = self.start + index * self.size
        return f"{start:06d}" if self.stem is None else f"{self.stem}[{start}:{start + self.size}]"


class UnitNames(Sequence[str]):
    """A sequence of names that can be appended to."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._entries: list[str | _Run] = []
        self._starts: list[int] = []
        self._length = 0
        for name in names:
            self.append(name)

    @classmethod
    def of(cls, stored: object) -> UnitNames:
        """Read what :meth:`stored` returned, or a list of names.

        Raises:
            ValueError: It is neither, or has more names than a job has units.
        """
        names = cls()
        for entry in msgspec.convert(stored, list[str | _Run]):
            names._add(entry)
        if names._length > MAX_UNITS:
            raise ValueError(f"more than {MAX_UNITS} names")
        return names

    def stored(self) -> list[Any]:
        """Return the names for JSON: each entry is a name or ``[stem, start, size, count]``."""
        return [
            one if isinstance(one, str) else one.name(0) if one.count == 1
            else list(msgspec.structs.astuple(one))
            for one in self._entries
        ]  # fmt: skip

    def append(self, name: str) -> None:
        """Add the next unit's name."""
        last = self._entries[-1] if self._entries else None
        if isinstance(last, _Run) and name == last.name(last.count):
            last.count += 1
            self._length += 1
            return
        run = None
        if found := _RANGE.fullmatch(name):
            run = _Run(found[1], int(found[2]), int(found[3]) - int(found[2]), 1)
        elif _NUMBER.fullmatch(name):
            run = _Run(None, int(name), 1, 1)
        self._add(run if run is not None and run.name(0) == name else name)

    def _add(self, entry: str | _Run) -> None:
        self._entries.append(entry)
        self._starts.append(self._length)
        self._length += 1 if isinstance(entry, str) else entry.count

    def __len__(self) -> int:
        return self._length

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> list[str]: ...

    def __getitem__(self, index: int | slice) -> str | list[str]:
        if isinstance(index, slice):
            return self._some(range(self._length)[index])
        number = range(self._length)[index]
        place = bisect_right(self._starts, number) - 1
        entry = self._entries[place]
        return entry if isinstance(entry, str) else entry.name(number - self._starts[place])

    def _some(self, numbers: range) -> list[str]:
        place = bisect_right(self._starts, numbers.start) - 1
        if numbers and isinstance(run := self._entries[place], _Run):
            first = self._starts[place]
            if first <= numbers[-1] < first + run.count:
                return [run.name(number - first) for number in numbers]
        return [self[number] for number in numbers]

    def __iter__(self) -> Iterator[str]:
        for entry in self._entries:
            if isinstance(entry, str):
                yield entry
            else:
                yield from map(entry.name, range(entry.count))
