"""The contents of simulated outputs: wrong rows, wrong and failed items, and generated tokens."""

import hashlib
from typing import Literal

from p2pfleet.core import effects as ef
from p2pfleet.core.model.ids import Digest, JobId
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.wire.generation import TOKEN_BYTES

ANSWER_TOKENS = 64
CHECK_SHARE = 0.15
"""The time of a teacher-forced pass, as a share of generating the answer."""

Lie = Literal["different", "near", "incomplete", "malformed", "misshapen"]
"""How an item is wrong: far off, just beyond the tolerance, marked as failed, unreadable, or with
another number of rows."""


class Batches:
    """The run options of all jobs, and how each wrong output differs from the right one."""

    def __init__(self) -> None:
        self._jobs: dict[JobId, tuple[RunOptions, float]] = {}
        self._lies: dict[Digest, tuple[int, Lie]] = {}
        self._layouts: dict[JobId, RowLayout] = {}
        self.needs: dict[JobId, tuple[str, ...]] = {}

    def add(
        self, job: JobId, options: RunOptions, failing: float, layout: RowLayout = NO_ROWS
    ) -> None:
        """Register a job; the share ``failing`` of its items fails on every machine."""
        self._jobs[job] = (options, failing)
        self._layouts[job] = layout

    def options(self, job: JobId) -> RunOptions:
        """Return how a job's items are batched."""
        return self._jobs.get(job, (PLAIN, 0.0))[0]

    def size(self, job: JobId, unit: int) -> int:
        """Return how many items a unit has."""
        return len(self.options(job).items_of(unit))

    def spans(self, job: JobId, unit: int) -> list[range]:
        """Return the rows of each item of a unit. Without a layout, an item is one row."""
        layout = self._layouts.get(job, NO_ROWS).part(self.options(job).items_of(unit))
        return layout.spans() or [range(n, n + 1) for n in range(self.size(job, unit))]

    def rows(self, job: JobId, unit: int) -> int:
        """Return how many rows a unit has."""
        if not self._layouts.get(job, NO_ROWS).counts:
            return self.size(job, unit)
        return self.spans(job, unit)[-1].stop

    def wrong_rows(self, job: JobId, unit: int, digest: Digest) -> set[int]:
        """Return the wrong rows of a wrong output. A lie on few items is also on few rows."""
        count, how = self._lies.get(digest, (0, "different"))
        spans, wrong = self.spans(job, unit), set[int]()
        for item in self.falsified(job, unit, digest):
            rows = spans[item]
            if count and how in ("different", "near"):
                rows = rows[int.from_bytes(digest[:4]) % len(rows) :][:count]
            wrong.update(rows)
        return wrong

    def lie(self, digest: Digest, items: int, how: Lie) -> None:
        """Record how many items a wrong output falsifies (0: all), and how."""
        self._lies[digest] = (items, how)

    def how(self, job: JobId, digest: Digest) -> Lie:
        """Return how the falsified items of a wrong output are wrong."""
        how = self._lies.get(digest, (0, "different"))[1]
        return "different" if how == "incomplete" and not self.options(job).batch else how

    def falsified(self, job: JobId, unit: int, digest: Digest) -> set[int]:
        """Return the wrong items of a wrong output."""
        failing = self.failing(job, unit)
        sound = [item for item in range(self.size(job, unit)) if item not in failing]
        count = self._lies.get(digest, (0, ""))[0] or len(sound)
        sound.sort(key=lambda item: hashlib.sha256(digest + item.to_bytes(4)).digest())
        return set(sound[:count])

    def mismatch(self, job: JobId, digest: Digest) -> str:
        """Return the verdict on a wrong output."""
        how = self.how(job, digest)
        return "different" if how in ("malformed", "misshapen") else how

    def check(self, effect: ef.CheckItems, verdict: str) -> tuple[str, tuple[int, ...], int]:
        """Check some items of an output that has this ``verdict`` as a whole.

        Returns:
            The verdict of the check, the items marked as failed, and how many rows it executes.
        """
        job, unit, digest = effect.job, effect.unit, effect.digest
        wrong = set() if verdict == "same" else self.falsified(job, unit, digest)
        failed = sorted(self.failing(job, unit) | (wrong if verdict == "incomplete" else set()))
        how, spans = self.how(job, digest), self.spans(job, unit)
        if how == "malformed":
            return how, tuple(failed), 0
        if how == "misshapen" and wrong and effect.layout.task and effect.failures:
            return "malformed", tuple(failed), len(spans[min(wrong)])
        for done, item in enumerate(failed if effect.failures else (), 1):
            if item in wrong:
                return verdict, tuple(failed), done
        executed = sum(len(spans[item]) for item in failed) if effect.failures else 0
        if effect.layout.counts:
            wrong = self.wrong_rows(job, unit, digest) if wrong else wrong
            executed += len(effect.items)
        else:
            executed += sum(len(spans[item]) for item in effect.items)
        return "same" if wrong.isdisjoint(effect.items) else verdict, tuple(failed), executed

    def failing(self, job: JobId, unit: int) -> set[int]:
        """Return the items of a unit that fail on every machine."""
        options, share = self._jobs.get(job, (PLAIN, 0.0))
        if not share:
            return set()
        marks = (
            hashlib.sha256(job + item.to_bytes(8, "big")).digest()
            for item in options.items_of(unit)
        )
        return {n for n, mark in enumerate(marks) if int.from_bytes(mark[:4]) < share * 2**32}


def right_tokens(salt: bytes, unit: int) -> bytes:
    """Return the draft that an honest machine writes for a unit."""
    return hashlib.shake_128(salt + unit.to_bytes(8, "big")).digest(ANSWER_TOKENS * TOKEN_BYTES)


def draft_effort(draft: bytes, right: bytes) -> float:
    """Return the time of an execution with ``draft``, as a share of one without."""
    if not draft:
        return 1.0
    pairs = enumerate(zip(draft, right, strict=False))
    kept = next((place for place, (one, two) in pairs if one != two), len(draft))
    return CHECK_SHARE + max(0.0, 1 - kept / len(right))
