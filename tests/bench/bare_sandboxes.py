"""A contestant that is four of our sandboxes and nothing else: what nodes that cost nothing get.

One event loop hands them inputs that are in memory already, and drops the outputs.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from concurrent.futures import Future

import trio

from p2pfleet.adapters.inputs.bundles import bundle_from_arrays
from p2pfleet.adapters.sandbox import open_sandbox
from p2pfleet.adapters.sandbox.inside.terms import CALL_UNITS_MAX, INLINE_BYTES
from p2pfleet.core.model.job import Limits
from p2pfleet.ports.sandbox import SandboxJob
from tests.bench.working import MODEL, Arrays

LIMITS = Limits(memory_bytes=2**30, cpu_ms=60_000, output_bytes=2**24)


class Sandboxes:
    """They live as long as the process."""

    def __init__(self, count: int) -> None:
        self._children: list[SandboxJob] = []
        self._waiting: deque[bytes] = deque()
        up: Future[trio.lowlevel.TrioToken] = Future()
        threading.Thread(target=trio.run, args=(self._live, count, up), daemon=True).start()
        self._token = up.result()

    async def _live(self, count: int, up: Future[trio.lowlevel.TrioToken]) -> None:
        try:
            model = await trio.Path(os.environ[MODEL]).read_bytes()
            async with open_sandbox() as sandbox:
                self._children = [await sandbox.load(model, LIMITS) for _ in range(count)]
                up.set_result(trio.lowlevel.current_trio_token())
                await trio.sleep_forever()
        except Exception as error:
            up.set_exception(error)

    def prepare(self, values: Arrays) -> None:
        signature = self._children[0].signature
        name = signature.inputs[0].name
        self._waiting = deque(2 * [bundle_from_arrays({name: each}, signature) for each in values])

    def run(self) -> None:
        trio.from_thread.run(self._feed_all, trio_token=self._token)

    async def _feed_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for child in self._children:
                nursery.start_soon(self._feed, child)

    async def _feed(self, child: SandboxJob) -> None:
        waiting = self._waiting
        while waiting:
            most = max(1, min(CALL_UNITS_MAX, len(waiting), INLINE_BYTES // len(waiting[0])))
            bundles = [waiting.popleft() for _ in range(most)]
            waiting.extend(bundles[len(await child.execute_some(bundles)) :])
