"""The futures of ``submit`` and ``map``, each made only when the caller asks for it.

A future is a dozen objects. Made ahead for thousands of units, they would delay the job's start and
make the garbage collector walk the caller's whole heap.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass, field
from typing import Any

from p2pfleet.api.background import InterruptibleFuture
from p2pfleet.api.errors import fresh
from p2pfleet.api.job import UnitResult
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.error_bound import ErrorBound, JobPart
from p2pfleet.publishing.records.request import Series
from p2pfleet.tables.inputs import Array

Outputs = dict[str, Array]
Outcome = UnitResult | P2pfleetError | CancelledError

_lock = threading.Lock()


@dataclass(eq=False)
class MapCall:
    """The jobs of one call of ``map``.

    Attributes:
        items: How many items it has; for an iterator, how many have been read.
        counted: Whether ``items`` is final.
        published: How many of them are in jobs.
        last: The last of those jobs, and how many items came before it.
        parts: Its results in each job; known when the job's delivery ends.
    """

    items: int = 0
    counted: bool = False
    published: int = 0
    last: tuple[str, int] | None = None
    parts: list[Future[JobPart]] = field(default_factory=list)

    def series(self) -> Series:
        """Return the place of its next job."""
        if self.last is None:
            return Series(self.items)
        return Series(self.items, self.last[0], (self.last[1], self.published))


class PendingUnit:
    """One unit from ``submit`` or ``map``. Thread-safe.

    Attributes:
        bundle: Its input, until its job is published.
        on_cancel: Called when the caller cancels its future before it has an outcome.
        call: The call of ``map`` that it belongs to, if any.
    """

    __slots__ = ("_future", "_on_done", "_outcome", "bundle", "call", "on_cancel")

    def __init__(
        self, bundle: bytes, on_done: Callable[[PendingUnit], None], call: MapCall | None = None
    ) -> None:
        """``on_done`` is called once, in any thread, when it is resolved or cancelled."""
        self.bundle = bundle
        self.call = call
        self.on_cancel: Callable[[], None] | None = None
        self._on_done = on_done
        self._future: Future[Outputs] | None = None
        self._outcome: Outcome | None = None

    def future(self) -> Future[Outputs]:
        """Return the future for its outputs."""
        with _lock:
            if self._future is not None:
                return self._future
            future = self._future = InterruptibleFuture()
            outcome = self._outcome
        if outcome is None:
            future.add_done_callback(self._done)
        else:
            _complete(future, outcome)
        return future

    @property
    def cancelled(self) -> bool:
        """Whether it was cancelled before it had an outcome."""
        return type(self._outcome) is CancelledError

    def resolve(self, outcome: Outcome) -> None:
        """Give it its outcome, unless it has one. Runs the callbacks of its future."""
        with _lock:
            if self._outcome is not None:
                return
            self._outcome, future = outcome, self._future
        if future is None:
            self._on_done(self)
        else:
            _complete(future, outcome)

    def cancel(self) -> None:
        """Cancel it, unless it has an outcome."""
        self.resolve(CancelledError())

    def _done(self, future: Future[Outputs]) -> None:
        with _lock:
            by_caller = self._outcome is None
            self._outcome = self._outcome or CancelledError()
            self._future = None  # it keeps this callback, and a cycle would keep the outputs
        self._on_done(self)
        if by_caller and future.cancelled():
            future.set_running_or_notify_cancel()
            if self.on_cancel is not None:
                self.on_cancel()


def _complete(future: Future[Outputs], outcome: Outcome) -> None:
    if isinstance(outcome, CancelledError):
        future.cancel()
    if not future.set_running_or_notify_cancel():
        return
    try:
        if isinstance(outcome, UnitResult):
            future.set_result(outcome.answer())
        elif isinstance(outcome, P2pfleetError):
            future.set_exception(fresh(outcome))
    except P2pfleetError as error:
        future.set_exception(fresh(error))


class MapFutures(Generator[Future[Outputs]]):
    """The futures of :meth:`Client.map`, in input order: a generator with an error bound."""

    def __init__(
        self, futures: Generator[Future[Outputs]], bound: Callable[[], ErrorBound]
    ) -> None:
        self._futures = futures
        self._bound = bound

    def send(self, value: None, /) -> Future[Outputs]:
        """Return the next future, as a generator does."""
        return self._futures.send(value)

    def throw(self, *error: Any) -> Future[Outputs]:
        """End the iteration with an exception, as a generator does."""
        return self._futures.throw(*error)

    def error_bound(self) -> ErrorBound:
        """Wait for the batches that were submitted so far, and bound the share of wrong results.

        Call it after the iteration to cover all batches; the client may be closed by then. The
        audits are planned for all of them, so a part gets a wider bound, also with ``max_wrong``.
        Do not call it from a future's callback.

        Returns:
            One bound for these results, even if they come from several jobs, or share a job with
            other calls.
        """
        return self._bound()
