"""Count the tokens of a generation job's answers as they arrive, for its progress line."""

from collections.abc import Mapping
from contextlib import suppress

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB
from p2pfleet.publishing.node.results.answers import AnswerStream
from p2pfleet.publishing.node.results.outcomes import CHANGES
from p2pfleet.system.clocks import SleepWatch

CATCH_UP_S = 60.0
"""The answers that arrive this soon after a sleep were mostly computed during it."""


class TokenRate:
    """The rate of the own ``job``, as the node behind ``link`` reports it."""

    def __init__(self, link: Link, job: str, resumed: bool) -> None:
        self._link, self._job = link, job
        self._open: dict[str, tuple[AnswerStream, dict[int, int]]] = {}  # tokens by item
        self._tokens: dict[str, int] = {}
        self._start = None if resumed else (0, trio.current_time())
        self._sleep, self._caught_up_s = SleepWatch(), trio.current_time()

    async def text(self) -> str:
        """Return the mean rate since the first call or the last sleep, without earlier answers."""
        with suppress(P2pfleetError):  # whoever waits for the job reports it
            view = await JOB.call(self._link, job=self._job)
            own = [one["job"] for one in view.get("parts", ()) if not one.get("reused")]
            for part in own if "parts" in view else [self._job]:
                more = part in self._open or part not in self._tokens
                while more:
                    more = await self._count(part)
            tokens = sum(self._tokens.values())
            if self._sleep.slept():
                self._caught_up_s = trio.current_time() + CATCH_UP_S
            if trio.current_time() < self._caught_up_s:
                self._start = None
            before, began = self._start = self._start or (tokens, trio.current_time())
            if tokens > before:
                return f"{(tokens - before) / (trio.current_time() - began):,.1f} tokens/s"
        return ""

    async def _count(self, part: str) -> bool:
        """Count a part's next answers, and return whether more are waiting."""
        stream, tokens = self._open.setdefault(part, (AnswerStream(final=False), {}))
        found = stream.receive(await CHANGES.call(self._link, job=part, **stream.request()))

        def read() -> int:
            for answer in stream.due(found.answers, False):
                for item, outputs in stream.read(answer, found.batching):
                    if isinstance(outputs, Mapping) and "tokens" in outputs:
                        tokens[item] = outputs["tokens"].size
            return sum(tokens.values())

        self._tokens[part] = await trio.to_thread.run_sync(read)
        if found.job["state"] != "active" and not found.more:
            del self._open[part]
        return found.more
