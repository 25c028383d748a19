"""Count the tokens of a generation job's answers as they arrive, for its progress line."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.results.answers import AnswerStream
from p2pfleet.jobs.results.outcomes import CHANGES, Changes
from p2pfleet.ports.control import Link


class TokenRate:
    """The rate of the own ``job``, as the node behind ``link`` reports it."""

    def __init__(self, link: Link, job: str) -> None:
        self._link, self._job = link, job
        self._stream = AnswerStream(final=False)
        self._tokens: dict[int, int] = {}

    async def text(self) -> str:
        """Return the mean rate since publication; empty before the first answer."""
        with suppress(P2pfleetError):  # whoever waits for the job reports it
            reply = await CHANGES.call(self._link, job=self._job, **self._stream.request())
            found = self._stream.receive(reply)
            await trio.to_thread.run_sync(self._count, found)
            if self._tokens and found.job["seconds"]:
                return f"{sum(self._tokens.values()) / found.job['seconds']:,.1f} tokens/s"
        return ""

    def _count(self, found: Changes) -> None:
        for answer in self._stream.due(found.answers, False):
            for unit, outputs in self._stream.read(answer, found.batching):
                if isinstance(outputs, Mapping) and "tokens" in outputs:
                    self._tokens[unit] = outputs["tokens"].size
