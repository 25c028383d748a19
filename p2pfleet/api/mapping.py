"""The iterator that ``Client.map`` returns."""

from __future__ import annotations

from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any

from p2pfleet.api.pending import Outputs
from p2pfleet.jobs.results.error_bound import ErrorBound


class MapFutures(Generator[Future[Outputs], None, None]):
    """The futures of :meth:`Client.map`, in input order: a generator with an error bound."""

    def __init__(
        self, futures: Generator[Future[Outputs], None, None], bound: Callable[[], ErrorBound]
    ) -> None:
        self._futures = futures
        self._bound = bound

    def __next__(self) -> Future[Outputs]:
        return next(self._futures)

    def send(self, value: None, /) -> Future[Outputs]:
        """Return the next future, as a generator does."""
        return self._futures.send(value)

    def throw(self, *error: Any) -> Future[Outputs]:
        """End the iteration with an exception, as a generator does."""
        return self._futures.throw(*error)

    def error_bound(self) -> ErrorBound:
        """Wait for the batches that were submitted so far, and bound the share of wrong results.

        Call it after the iteration to cover all batches; the client may be closed by then. Do not
        call it from a future's callback.

        Returns:
            One bound for these results, even if they come from several jobs, or share a job with
            other calls.
        """
        return self._bound()
