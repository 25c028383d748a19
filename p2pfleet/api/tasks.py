"""Collect the results of a task in input order."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.misfits import task_misfits
from p2pfleet.adapters.inputs.row_index import read_row_index
from p2pfleet.api.job import TrioJob, UnitResult
from p2pfleet.api.terms import UnitFailed
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.results.error_bound import ErrorBound, JobPart, error_bound_of
from p2pfleet.jobs.results.token_rate import TokenRate
from p2pfleet.node.data_dir import folder_option

log = logging.getLogger(__name__)

STATUS_EVERY_S = 1.0


@dataclass(frozen=True, slots=True)
class Classification:
    """The most probable labels of one text or picture.

    Attributes:
        labels: The labels, best first; empty if the item has no result.
        scores: The probability of each label.
        error: Why the item has no result; otherwise ``None``.
        file: The file's name, if the input was a folder or a list of ``Path`` objects.
    """

    labels: tuple[str, ...]
    scores: tuple[float, ...]
    error: str | None = None
    file: str | None = None

    @property
    def label(self) -> str | None:
        """The best label, or ``None`` if the item has no result."""
        return self.labels[0] if self.labels else None

    @property
    def score(self) -> float | None:
        """The probability of the best label, or ``None`` if the item has no result."""
        return self.scores[0] if self.scores else None


class Status:
    """One line of progress on standard error. ``None`` shows it in terminals and notebooks."""

    def __init__(self, shown: bool | None) -> None:
        if shown is None:
            shown = "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())
        self.shown = shown
        self._width = 0
        self._next = 0.0

    def update(self, text: str, *, now: bool = False) -> None:
        """Replace the line, at most once a second unless ``now``."""
        if self.shown and (now or time.monotonic() >= self._next):
            self._next = time.monotonic() + STATUS_EVERY_S
            _write(f"\r{text.ljust(self._width)}")
            self._width = len(text)

    def clear(self) -> None:
        """Erase the line."""
        if self._width:
            _write("\r" + " " * self._width + "\r")
            self._width = 0

    def note(self, text: str) -> None:
        """Log ``text``, and print it on a line of its own if progress is shown."""
        log.info("%s", text)
        if self.shown:
            self.clear()
            _write(f"note: {text}\n")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


class TaskRows:
    """A task's results, one row per input item, filled in as units become final.

    Attributes:
        errors: Why a row has no result, by its position in the input.
    """

    counts_tokens = False

    def __init__(self, index: Path) -> None:
        self._states: dict[int, str] = {}
        self.errors: dict[int, str] = {}
        self._task: Mapping[str, Any] = {}
        self._files: list[str] = []
        self._places: dict[int, tuple[list[int], list[int]]] = {}
        self._outputs: dict[int, tuple[Array, list[int], list[int]]] = {}
        self._values: Array | None = None
        self._classes: Array = np.empty(0)
        self._count = 0
        for rows in read_row_index(index):
            self._task = rows.task or {}
            if not rows.source and rows.columns.schema.names == ["file"]:
                self._files += rows.columns[0].to_pylist()
            columns = (one.to_pylist() for one in (rows.units, rows.offsets, rows.errors))
            for unit, offset, error in zip(*columns, strict=True):
                if unit is None:
                    self.errors[self._count] = error
                else:
                    positions, offsets = self._places.setdefault(unit, ([], []))
                    positions.append(self._count)
                    offsets.append(offset)
                self._count += 1

    async def collect(self, job: TrioJob, status: Status, data_dir: Path) -> list[str]:
        """Wait for ``job``, which the node in ``data_dir`` published, and take in its results.

        Returns:
            A warning if some units have no result.

        Raises:
            UnitFailed: No unit has a result.
            P2pfleetError: No volunteer joined in time.
        """
        unsent = set(self.errors)
        fault: Exception | None = None
        async with trio.open_nursery() as nursery:
            if status.shown:
                nursery.start_soon(_show_progress, job, status, self.counts_tokens)
            try:
                async with aclosing(job.results(final=True)) as results:
                    async for result in results:
                        self._take(result)
            except Exception as error:  # raised below, or the nursery would wrap it in a group
                fault = error
            nursery.cancel_scope.cancel()
        if fault is not None:
            raise fault
        await trio.to_thread.run_sync(self._arrange)
        if self._places:
            progress = await job.progress()
            why = f"the job ended early: {progress.reason or f'it is {progress.state}'}"
            self.errors |= {row: why for rows, _ in self._places.values() for row in rows}
        lost = sorted(self.errors.keys() - unsent)
        if not lost:
            return []
        reason = self.errors[lost[0]].rstrip(".")
        advice = f"While its data folder exists, see: p2pfleet job show {job.id[:12]}"
        advice += folder_option(data_dir)
        if not self._states:
            raise UnitFailed(f"no item has a result: {reason}.", advice)
        return [
            f"{len(lost):,} of {self._count:,} items have no result; the first is item "
            f"{lost[0]}: {reason}. {advice}"
        ]

    async def error_bound(self, job: TrioJob) -> ErrorBound:
        """Return the bound for the units whose results ``collect`` took from ``job``."""
        settled = sum(state == "settled" for state in self._states.values())
        return error_bound_of([JobPart(await job._basis(), settled, len(self._states) - settled)])

    def _take(self, result: UnitResult) -> None:
        if result.index not in self._places:
            return
        rows, offsets = self._places.pop(result.index)
        if result.state == "failed":
            self._fail(result.index, rows, result.reason)
        else:
            self._states[result.index] = result.state
            self._store(result, rows, offsets)

    def _fail(self, unit: int, rows: list[int], reason: str) -> None:
        self._states.pop(unit, None)
        self.errors |= dict.fromkeys(rows, f"unit {unit} failed: {reason}")

    def _store(self, result: UnitResult, rows: list[int], offsets: list[int]) -> None:
        outputs = list(result.outputs.values())
        self._outputs[result.index] = (
            outputs[0] if len(outputs) == 1 else np.empty(0),
            rows,
            offsets,
        )

    def _arrange(self) -> None:
        """Move the stored outputs to their rows. Only all of them show which are malformed."""
        labels = self._task.get("labels")
        shapes = {unit: output.shape for unit, (output, _, _) in self._outputs.items()}
        heights = {unit: len(rows) for unit, (_, rows, _) in self._outputs.items()}
        misfits = task_misfits(shapes, heights, len(labels) if labels else None)
        if misfits and len(misfits) == len(shapes):
            unit = min(misfits)
            raise P2pfleetError(
                f"the model returned the shape {list(shapes[unit])} for {heights[unit]} items"
                + (f" and {len(labels)} labels." if labels else "."),
                "Check that the model and its config.json belong together.",
            )
        while self._outputs:
            unit, (output, rows, offsets) = self._outputs.popitem()
            if unit in misfits:
                self._fail(unit, rows, misfits[unit])
            else:
                self._place(output[offsets], rows)

    def _place(self, values: Array, rows: list[int]) -> None:
        labels = self._task.get("labels")
        width = self._task["top"] if labels else values.shape[1]
        if self._values is None:
            self._values = np.full((self._count, width), np.nan, np.float32)
            self._classes = np.zeros((self._count, width if labels else 0), np.int64)
        for at in np.flatnonzero(~np.isfinite(values).all(axis=1)):
            self.errors[rows[at]] = "the model's output is not a finite number"
        if labels:
            self._classes[rows] = best = np.argsort(-values, axis=1, kind="stable")[:, :width]
            values = np.take_along_axis(values, best, axis=1)
        self._values[rows] = values

    def embeddings(self) -> Array:
        """Return float32 [items, dimensions], with NaN in the rows that have no result."""
        assert self._values is not None
        return self._values

    def classifications(self) -> list[Classification]:
        """Return one result per item."""
        assert self._values is not None
        labels, found = self._task["labels"], []
        for row in range(self._count):
            file = self._files[row] if self._files else None
            if row in self.errors:
                found.append(Classification((), (), self.errors[row], file))
            else:
                best = tuple(labels[number] for number in self._classes[row])
                found.append(Classification(best, tuple(self._values[row].tolist()), None, file))
        return found


async def _show_progress(job: TrioJob, status: Status, counts_tokens: bool) -> None:
    tokens = TokenRate(job._link.call, job.id)
    while True:
        with suppress(P2pfleetError):  # whoever waits for the results reports it
            progress = await job.progress()
            rate = await tokens.text() if counts_tokens else ""
            line = f"{progress}{rate and ', '}{rate}{progress.reason and ': '}{progress.reason}"
            status.update(line, now=True)
        await trio.sleep(STATUS_EVERY_S)
