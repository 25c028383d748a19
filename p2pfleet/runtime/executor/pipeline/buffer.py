"""Hold finished outputs briefly, so that they are stored and reported together."""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from p2pfleet.runtime.executor.output_writer import Finished
from p2pfleet.runtime.executor.pipeline.job import OpenedJob

DONE_BYTES: Final = 8 * 2**20
LINGER_MS: Final = 2_000


class OutputBuffer:
    """Passes a job's outputs to the writer in batches, and calls ``flushed`` after each."""

    def __init__(self, job: OpenedJob, flushed: Callable[[], None]) -> None:
        self._job, self._flushed = job, flushed
        # The longest wait is well within the reveal window of peers and this node's lease.
        manifest = job.manifest
        self._linger_ms = min(LINGER_MS, manifest.trust.window_ms // 2, manifest.lease_ms // 4)
        self._done: list[Finished] = []
        self._bytes = 0
        self._due: trio.Event | None = None

    def __len__(self) -> int:
        return len(self._done)

    @property
    def full(self) -> bool:
        """Whether further calls have to wait for the writer."""
        return self._bytes >= DONE_BYTES

    def add(self, finished: Finished) -> None:
        """Keep an output until :meth:`advance` finds it due."""
        self._done.append(finished)
        self._bytes += len(finished.output)

    def advance(self, coming: int) -> None:
        """Write the outputs, unless they should wait for those of ``coming`` further units.

        They wait only until half of the requested units are done. The core then claims the next
        ones, whose inputs have time to arrive.
        """
        if self._done and self._due is None:
            self._due = trio.Event()
            self._job.start(partial(self._flush, self._due))
        few = 0 < len(self._done) < coming and not self.full
        if self._due is not None and not (few and 2 * self._done[-1].wall_ms < self._linger_ms):
            self._due.set()

    async def _flush(self, due: trio.Event) -> None:
        with trio.move_on_after(self._linger_ms / 1000):
            await due.wait()
        done, self._done, self._bytes = self._done, [], 0
        await self._job.context.writer.put(self._job.id, done)
        self._due = None
        self._flushed()
