"""The client's side of reuse: ask the node, then the other folders, and report the outcome."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from p2pfleet.core.model.notes import EQUAL_ROWS, NOT_REUSED, REUSED, Note
from p2pfleet.evidence.row_text import counted
from p2pfleet.publishing.command.reuse.history import Run
from p2pfleet.publishing.node.reuse.usable import IN_UNITS, cause_text
from p2pfleet.publishing.records.part_messages import FIND_ROWS, STORE_ROWS
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.usage import Found, RowFolder
from p2pfleet.tasks.builder import PreparedTask

if TYPE_CHECKING:
    from p2pfleet.publishing.command.reuse.copies import Copies

KEYS_A_CALL: Final = 16_384

Ask = Callable[..., Any]
"""Calls a method of the node for the task, with further parameters. Blocks."""


@dataclass
class EarlierRows:
    """Finds the rows of the task ``run``, which will write ``output``, also in ``folders``."""

    run: Run
    folders: Sequence[RowFolder] = ()
    output: Path | None = None

    def __post_init__(self) -> None:
        self._refused = Counter[str]()
        self._copies: Copies | None = None
        self._data_dir = Path(os.fsdecode(self.run.folder))
        self._last = None if self.output is None else Run.last(self.output)

    def begin(self, request: SubmitRequest, model: str, scratch: Path, ask: Ask) -> bool:
        """Begin a pass over the input. Returns whether another folder has rows of ``model``."""
        from p2pfleet.publishing.command.reuse.copies import Copies
        from p2pfleet.publishing.command.reuse.other_folders import OtherFolders

        self.run, self._request, self._ask = replace(self.run, model=model), request, ask
        self._others = OtherFolders(self.folders, self._data_dir, model, request)
        self._copies = Copies(scratch, lambda rows: str(ask(STORE_ROWS, rows=rows)))
        return self._others.has_rows

    def find(self, rows: int, keys: Sequence[bytes]) -> list[Found | None]:
        """Find the results of ``keys``, for a task that has at least ``rows``."""
        assert self._copies is not None
        found: dict[bytes, Found | str] = {}
        for start in range(0, len(keys), KEYS_A_CALL):
            some = keys[start : start + KEYS_A_CALL]
            reply = self._ask(
                FIND_ROWS, request=self._request.params(), rows=rows, keys=b"".join(some)
            )
            found.update(zip(some, reply, strict=True))
        missing = {key: one for key, one in found.items() if isinstance(one, str)}
        for hit in self._others.find(missing):
            found.update(self._copies.add(hit))
        self._refused.update(filter(None, missing.values()))
        return [one if isinstance(one := found[key], Found) else None for key in keys]

    def sources(self, part: PreparedTask) -> tuple[str | int, ...]:
        """Hand the copied rows to the node, and return the ``sources`` of ``part`` for it."""
        return part.sources if self._copies is None else self._copies.stored(part.sources)

    def close(self) -> None:
        """End a pass."""
        if self._copies is not None:
            self._copies.close()

    def remember(self, task: str, rows: int) -> None:
        """Record that the output was written, with the results of ``rows``. Blocks."""
        if self.output is not None:
            replace(self.run, task=task, rows=rows).save(self.output)

    def notes(self, part: PreparedTask, explain: bool) -> list[Note]:
        """Count the rows up to the end of ``part`` that are not computed; ``explain`` if few."""
        rows, notes = ("" if part.last else "the first ") + counted(part.count, part.noun), []
        if part.reused:
            text = f"reusing the results of {part.reused:,} of {rows} from earlier runs"
            notes.append(Note(text, REUSED, rows=part.reused, total=part.count, whole=part.last))
        if part.last and (equal := sum((times - 1) * count for times, count in part.repeats)):
            text = f"equal {part.noun}s share one result, which saves {equal:,} of {rows}"
            notes.append(Note(text, EQUAL_ROWS, rows=equal, total=part.count))
        refused = self._refused.copy()  # the thread may be reading the next part
        for cause, count in refused.items():
            least = "" if part.last else "at least "
            what = f"{least}{counted(count, 'row')} of earlier jobs cannot be reused"
            what = "only unchanged units are reused" if cause == IN_UNITS else what
            notes.append(Note(f"{what}: {cause_text(cause)}", NOT_REUSED, cause=cause))
        if explain and self._last is not None and self.output is not None:
            expected = min(self._last.rows, part.count - part.failed)
            if 2 * (part.reused + refused.total()) < expected:
                searched = self._data_dir, *(one.path for one in self.folders)
                sampled = part.decoding is not None and part.decoding.temperature_ppm > 0
                cause, why = self.run.difference(self._last, searched, sampled)
                few = f"only {part.reused:,}" if part.reused else "none"
                text = f"an earlier run wrote {self.output.name}, but {few} of {rows} can be reused"
                notes.append(Note(f"{text}: {why}", NOT_REUSED, cause=cause))
        return notes
