"""Give every pass over a task's input the same state of it, and say what has changed since."""

import json
import os
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.core.errors import P2pfleetError, uses_keywords
from p2pfleet.tables.inputs.file_state import (
    QUICK_COPY_BYTES,
    FileState,
    InputFile,
    Snapshot,
    file_state,
)
from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tasks.listing import Listing, resolved
from p2pfleet.tasks.medium import Medium
from p2pfleet.tasks.sources import Chunk

_SEQUENCES = (list, tuple, deque)


def copied(source: Any) -> object:
    """Copy the caller's container. Texts, pictures and large arrays of numbers are shared."""
    if isinstance(source, np.ndarray):
        return source.copy() if source.ndim < 3 or source.nbytes <= QUICK_COPY_BYTES else source
    package = type(source).__module__.partition(".")[0]
    if package == "polars" and hasattr(source, "clone"):
        return source.clone()
    return source.copy() if hasattr(source, "iloc") else _nested(source, 3)


def _nested(value: Any, depth: int) -> object:
    """Copy down to the messages of a conversation."""
    if depth and type(value) in _SEQUENCES:
        return type(value)(one if type(one) is str else _nested(one, depth - 1) for one in value)
    if depth and type(value) is dict:
        return {key: _nested(one, depth - 1) for key, one in value.items()}
    return value


class InputState:
    """What a task has read of its input.

    Attributes:
        left_out: Says that a limit has left out rows, once that is known; otherwise empty.
        output: Where the task writes its results, which are left out of its input.
    """

    def __init__(self) -> None:
        self.left_out = ""
        self.output: Path | None = None
        self._copies: tuple[Path, bool] | None = None
        self._table: Path | InputFile | None = None
        self._closing = ExitStack()
        self._listed: tuple[object, Listing, int | None] | None = None
        self._states: list[bytes] = []  # compressed, since there may be millions of files

    @contextmanager
    def copying(
        self, folder: Path, large: bool, again: Callable[[], object] = bool
    ) -> Iterator[None]:
        """Within the block, a table is read from a :class:`Snapshot` in ``folder``.

        If the table will be read ``again``, that stays for the next block, or until :meth:`close`.
        """
        self._copies = folder, large
        with ExitStack() as ending:
            ending.callback(self.close)
            yield
            if again():
                ending.pop_all()

    def close(self) -> None:
        """Delete the table's copy."""
        self._table = None
        self._closing.close()

    def is_repeatable(self) -> bool:
        """Whether a further pass would read the same rows. Blocks."""
        return self._table is not None or not self.changes()

    def pin(self, source: object, medium: Medium, limit: int | None, by_column: bool) -> object:
        """Return a source for ``read_source`` that gives the same rows each time."""
        if self._table is not None:
            return self._table
        found = resolved(source, medium, by_column, self.output)
        if isinstance(found, Listing):
            self._listed, found.hold = (source, found, limit), self._held
        elif isinstance(found, Path) and self._copies:
            self._table = self._closing.enter_context(self._held(found))
            return self._table
        return found

    @contextmanager
    def _held(self, table: Path) -> Iterator[Path | InputFile]:
        if self._copies is None:
            yield table
            return
        with closing(Snapshot(table, *self._copies)) as snapshot:
            self._add([(str(table), snapshot.state)])
            yield snapshot.file

    def watch(self, chunk: Chunk, medium: Medium) -> None:
        """Record the states of the files that the rows name, before they are read."""
        if medium.in_files or chunk.of_files:
            files = (getattr(one, "source", one) for one in chunk.items)  # of a page
            paths = (one for one in files if isinstance(one, str | os.PathLike))
            self._add((os.fsdecode(one), file_state(one)) for one in paths)

    def changes(self) -> list[str]:
        """Return a warning if the input is no longer what was read. Blocks."""
        changed = self._added_or_removed()
        for packed in self._states:
            for name, state in json.loads(zlib.decompress(packed)):
                if file_state(name) != (state and tuple(state)):
                    changed.add(name)
        if not changed:
            return []
        more = f" and {len(changed) - 1:,} more" if len(changed) > 1 else ""
        return [
            f"the input has changed since the job read it: {printable(min(changed))}{more}. The "
            f"same {'call' if uses_keywords() else 'command'} computes the difference."
        ]

    def _add(self, states: Iterable[tuple[str, FileState]]) -> None:
        if listed := list(states):
            self._states.append(zlib.compress(json.dumps(listed).encode()))

    def _added_or_removed(self) -> set[str]:
        if self._listed is None:
            return set()
        source, before, limit = self._listed
        try:
            now = resolved(source, before.medium, before.by_column, self.output)
            if not isinstance(now, Listing) or now.groups == before.groups:
                return set()
        except P2pfleetError:  # it is gone, which the states of its files show
            return set()
        most = limit if self.left_out else None
        old, new = ({str(path) for _, path in islice(one.files(), most)} for one in (before, now))
        return old ^ new
