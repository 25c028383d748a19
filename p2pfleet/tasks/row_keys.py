"""Give each row a key, and remember where its result is, so that no key is computed twice.

A key is the hash of what the model gets for the row, so it covers every option and every version
of the preparation without listing any. Keys are compared only between tasks with one ``ModelKey``.
"""

import hashlib
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models.as_written import needs_changes
from p2pfleet.models.cache import cached
from p2pfleet.models.cached_files import cached_model_files, file_sha256
from p2pfleet.publishing.records.usage import KEY_BYTES, KEY_ENTRY, WHOLE_UNIT, Found
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import Reference

RULES: Final = 1
"""The version of what happens after the preparation: how a node edits and executes a model, and how
it decodes. Raise it with any change that can give equal inputs another result."""

_KEYS_A_QUERY: Final = 900
_SHORT_BYTES: Final = 4_096

Find = Callable[[Sequence[bytes]], Sequence[Found | None]]
"""Asks the node for the results of earlier jobs."""


def key_of(*pieces: bytes) -> bytes:
    """Hash some pieces. Their boundaries must follow from their content."""
    return hashlib.sha256(b"".join(pieces)).digest()[:KEY_BYTES]


def input_keys(
    rows: Sequence[Array], batch: Callable[[Sequence[Array]], Mapping[str, Array]]
) -> list[bytes]:
    """Hash the model's inputs that ``batch`` makes of each row alone.

    Short rows of one shape need no padding, so they are batched together, which is faster.
    """
    keys, alike = [b""] * len(rows), dict[object, list[int]]()
    for at, row in enumerate(rows):
        alike.setdefault(row.shape if row.nbytes <= _SHORT_BYTES else at, []).append(at)
    groups = list(alike.values())
    for group in groups:
        inputs, count = batch([rows[at] for at in group]), len(group)
        if any(len(one) % count for one in inputs.values()):  # sound is laid end to end
            groups += ([at] for at in group)
            continue
        split = [one.reshape(count, len(one) // count, *one.shape[1:]) for one in inputs.values()]
        head = repr([*inputs, *((one.dtype.str, one.shape[1:]) for one in split)]).encode()
        for number, at in enumerate(group):
            keys[at] = key_of(head, *[one[number].tobytes() for one in split])
    return keys


class ModelKey:
    """The ``digest`` of the model at ``path``, of its weights and of ``RULES``.

    A model without side files is not hashed if the ``sha256`` of its file is given.
    A file that ``as_written`` changes gets another digest, since its results change too.
    """

    def __init__(self, path: Path, sha256: bytes = b"") -> None:
        self._files = [path] if sha256 else cached_model_files(path)
        self._state = self._stat()

        def compute() -> str:
            found = hashlib.sha256(b"%d " % RULES)
            for file in self._files:
                found.update(sha256 or file_sha256(file))
            found.update(b"as written" if needs_changes(path) else b"")
            return found.hexdigest()

        stored = None if sha256 else str  # such a file lasts only as long as the command
        self.digest = cached("model key", sha256, compute, self._files, stored=stored)

    def _stat(self) -> list[tuple[int, int, int]]:
        with suppress(OSError):
            found = map(Path.stat, self._files)
            return [(one.st_ino, one.st_size, one.st_mtime_ns) for one in found]
        return []

    def check(self) -> None:
        """Raise :class:`P2pfleetError` if a file has changed, which would mix two models."""
        if self._stat() != self._state:
            raise P2pfleetError(
                f"the model {self._files[0]} has changed while the task was running.",
                "Restore it, or all rows are computed with the new one.",
            )


class Reuse(NamedTuple):
    """Whether equal rows are computed ``once``, and how to ``find`` earlier results, if at all.

    ``old_limits`` gives the token limits of earlier answers whose only key includes the limit.
    """

    once: bool = False
    find: Find | None = None
    old_limits: Callable[[], Sequence[int]] = tuple


class Unlimited(NamedTuple):
    """The ``key`` of an answer without its token ``limit``, which can only cut the answer off."""

    key: bytes
    limit: int
    key_with: Callable[[int], bytes]


class _Place(NamedTuple):
    source: int
    unit: int
    offset: int
    settled: bool = False
    uses: int = 0


class RowPlaces:
    """The places of the results of one run. Memory holds one window of rows.

    For each window: :meth:`begin`; then :meth:`add` for each new unit; then :meth:`use` for each
    row, in input order.

    Attributes:
        sources: Numbers the earlier jobs, and the run's segments, that rows refer to.
        repeats: For each number, how many results answer that many equal rows.
        reused: The rows that had a settled result.
    """

    def __init__(self, folder: Path) -> None:
        self.reuse = Reuse()
        self.sources: dict[str | int, int] = {}
        self.repeats, self.reused = Counter[int](), 0
        self._folder, self._window = folder, dict[bytes, _Place]()
        self._entries, self._own, self._file = bytearray(), 0, folder
        # An unnamed database would spill into the system's temporary folder, which may be memory.
        self._path = folder / "places.sqlite"
        with self._explained():
            self._path.unlink(missing_ok=True)
            self._seen = sqlite3.connect(self._path)
            self._seen.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384;"
                "CREATE TABLE places (key PRIMARY KEY, source, unit, at, settled, uses) "
                "WITHOUT ROWID; CREATE TABLE counts (key PRIMARY KEY, count) WITHOUT ROWID;"
            )

    def close(self) -> None:
        """Delete the database."""
        self._seen.close()
        self._path.unlink(missing_ok=True)

    @contextmanager
    def segment(self, number: int, file: Path) -> Iterator[None]:
        """Write the keys of the units that the block adds into ``file``."""
        self._own, self._file = self._source(number), file
        with os_errors_explained(file):
            file.write_bytes(b"")
        yield
        self._flush()

    def begin(self, keys: list[bytes], limits: Sequence[Unlimited] = ()) -> list[bytes]:
        """Look up a window's keys, and the ``limits`` of generated answers.

        Returns:
            The keys for the other methods. Two are equal only if their rows share a result.
        """
        self._flush()
        with self._explained():
            self._seen.executemany(
                "INSERT OR REPLACE INTO places VALUES (?, ?, ?, ?, ?, ?)",
                [(key, *place) for key, place in sorted(self._window.items())],
            )
            keys = keys if self.reuse.once else self._numbered(keys)
            self._window = {key: _Place(*rest) for key, *rest in self._select("places", keys)}
        new = [keys[at] for at in self.missing(keys)]
        found = dict(self._find(new))
        if limits and self.reuse.once:
            unlimited = dict(zip(keys, limits, strict=True))
            found |= self._find_whole({key: unlimited[key] for key in new if key not in found})
            # Rows with different limits can find one answer, and must then count as equal.
            names = {key: key_of(repr(one[:2]).encode()) for key, one in found.items()}
            keys, found = [names.get(key, key) for key in keys], {names[k]: found[k] for k in found}
            with self._explained():
                used = self._select("places", list(found))
                self._window |= {key: _Place(*rest) for key, *rest in used}
        for key, one in found.items():
            self._window.setdefault(key, _Place(self._source(one.job), *one[1:4]))
        return keys

    def _find_whole(self, rows: Mapping[bytes, Unlimited]) -> dict[bytes, Found]:
        """Find the answers that ended by themselves under another limit, and fit their row's."""
        found = dict(self._find(list(dict.fromkeys(one.key for one in rows.values()))))
        for old in self.reuse.old_limits():
            others = (one for one in rows.values() if one.limit != old and one.key not in found)
            keys = {one.key_with(old): one.key for one in others}
            for key, answer in self._find(list(keys)):
                if answer.settled and (answer.ended or answer.tokens < old):
                    found[keys[key]] = answer
        return {
            key: found[one.key]
            for key, one in rows.items()
            if one.key in found and found[one.key].tokens <= one.limit
        }

    def missing(self, keys: Sequence[bytes]) -> list[int]:
        """Return where each of the window's keys that has no place yet occurs first."""
        first: dict[bytes, int] = {}
        for at, key in enumerate(keys):
            if key not in self._window:
                first.setdefault(key, at)
        return list(first.values())

    def find_units(self, units: Iterable[Sequence[bytes]]) -> None:
        """Look up whole units, given by their rows' keys, for a model whose rows depend on them."""
        rows = {key_of(*keys): keys for keys in units}
        for unit, found in self._find(list(rows)):
            source = self._source(found.job)
            for offset, key in enumerate(rows[unit]):
                self._window[key] = _Place(source, found.item, offset, found.settled)

    def add(self, keys: Sequence[bytes], unit: int, answer: Unlimited | None = None) -> None:
        """Record that the segment's ``unit`` computes these rows, or generates one ``answer``."""
        for offset, key in enumerate(keys):
            self._window[key] = _Place(self._own, unit, offset)
            self._entries += KEY_ENTRY.pack(key, unit, offset)
        whole, limit = answer[:2] if answer else (key_of(*keys), 0)
        self._entries += KEY_ENTRY.pack(whole, unit, WHOLE_UNIT - limit)

    def use(self, key: bytes, rows: int = 1) -> tuple[int, int] | Reference:
        """Return the place of the next ``rows``, which have one result."""
        source, unit, offset, settled, uses = self._window[key]
        self._window[key] = _Place(source, unit, offset, settled, uses + 1)
        self.reused += rows if settled else 0
        if uses:
            self.repeats.update({uses: -rows, uses + 1: rows})
            if self.repeats[uses] <= 0:
                del self.repeats[uses]
        elif source == self._own:
            return unit, offset
        return Reference(unit, offset, source, uses > 0)

    def _numbered(self, keys: list[bytes]) -> list[bytes]:
        counts, numbered = Counter[bytes](dict(self._select("counts", keys))), []
        for key in keys:
            numbered.append(key_of(key, b"copy %d" % counts[key]) if counts[key] else key)
            counts[key] += 1
        self._seen.executemany("INSERT OR REPLACE INTO counts VALUES (?, ?)", counts.items())
        return numbered

    def _select(self, table: str, keys: Sequence[bytes]) -> Iterator[Any]:
        for start in range(0, len(keys), _KEYS_A_QUERY):
            some = keys[start : start + _KEYS_A_QUERY]
            marks = ",".join("?" * len(some))
            yield from self._seen.execute(f"SELECT * FROM {table} WHERE key IN ({marks})", some)  # noqa: S608

    def _find(self, keys: list[bytes]) -> list[tuple[bytes, Found]]:
        found = self.reuse.find(keys) if self.reuse.find and keys else ()
        return [(key, one) for key, one in zip(keys, found, strict=False) if one is not None]

    def _source(self, name: str | int) -> int:
        return self.sources.setdefault(name, len(self.sources))

    def _flush(self) -> None:
        with os_errors_explained(self._file), self._file.open("ab") as stream:
            stream.write(self._entries)
        self._entries.clear()

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            raise P2pfleetError(
                f"{self._folder} cannot be written: {error}.", "Free some space on that disk."
            ) from error
