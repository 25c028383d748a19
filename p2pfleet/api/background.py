"""Run a trio program in a background thread for synchronous and asyncio callers.

The caller keeps its own event loop and signal handlers. The thread ends on ``stop`` or at exit.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import Future, wait
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import trio

from p2pfleet.core.errors import (
    WHERE_TO_REPORT,
    P2pfleetError,
    first_error,
    for_caller,
    usage_error,
)

CLOSE_TIMEOUT_S = 30.0
WAKE_S = 0.2
"""The longest wait on a lock. A signal that comes just before one, or goes to another thread, does
not end the wait, and Python handles it only afterwards."""


class InterruptibleFuture[Result](Future[Result]):
    """A future whose ``result`` always ends on Ctrl-C."""

    def result(self, timeout: float | None = None) -> Result:
        """Return the result, like ``Future.result``."""
        while timeout is None and not self.done():
            with suppress(TimeoutError):
                self.exception(WAKE_S)
        return super().result(timeout)


def wait_for_all(futures: Collection[Future[Any]]) -> None:
    """Wait until all futures are done, or for Ctrl-C."""
    while futures:
        futures = wait(futures, WAKE_S).not_done


class Background[Resource]:
    """Holds what ``open_resource`` opens, and lets other threads use it."""

    def __init__(
        self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]], name: str
    ) -> None:
        self._open = open_resource
        self._name = name
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._process = os.getpid()
        self._opened: Future[Resource] = InterruptibleFuture()
        self._waiting: set[Future[Any]] = set()
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery | None = None
        self._everything = trio.CancelScope()
        self._closed = False
        self._error: BaseException | None = None

    def start(self) -> None:
        """Begin to open the resource, unless that was done; does not wait for it."""
        if self._process != os.getpid():
            raise usage_error(
                "a client cannot be used after a fork: its node runs in the parent process.",
                "Create a new client in this process.",
            )
        if self._thread is not None and not self._closed:  # skip the lock: every unit calls this
            return
        with self._lock:
            if self._closed:
                raise self._why()
            if self._thread is None:
                # A daemon, so that a node that does not end cannot keep the interpreter.
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                self._thread.start()
                _with_interpreter(self)

    @property
    def is_started(self) -> bool:
        """Whether :meth:`start` was called."""
        return self._thread is not None

    def resource(self) -> Resource:
        """What was opened; waits for it. Raises what went wrong with it."""
        self.start()
        return self._opened.result()

    def call[Result](self, function: Callable[..., Awaitable[Result]], *args: Any) -> Result:
        """What ``await function(*args)`` gives over there. An interruption here cancels it."""
        self.resource()
        answer: Future[Result] = InterruptibleFuture()
        scope = trio.CancelScope()

        async def carry() -> None:
            try:
                with scope:
                    answer.set_result(await function(*args))
                    return
            except Exception as error:
                answer.set_exception(error)
            finally:
                self._waiting.discard(answer)
                if not answer.done():
                    answer.set_exception(self._why())

        def begin() -> None:
            assert self._nursery is not None
            try:
                self._nursery.start_soon(carry)
            except RuntimeError:  # it is closing
                answer.set_exception(self._why())

        self._waiting.add(answer)
        try:
            if not self._soon(begin):
                raise self._why()
            return answer.result()
        except BaseException:
            if not answer.done():
                self._soon(scope.cancel)
            raise

    def stop(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Close the resource, and return when that is done or took too long. Idempotent."""
        with self._lock:
            self._closed = True
            thread = self._thread
        if thread is None or self._process != os.getpid():
            return
        self._soon(self._cancel)
        if thread is not threading.current_thread():
            thread.join(timeout_s)

    def _cancel(self) -> None:
        # An open resource closes in order: a client's last calls need a node that still runs.
        (self._everything if self._nursery is None else self._nursery.cancel_scope).cancel()

    def _soon(self, function: Callable[[], object]) -> bool:
        """Whether the event loop will call it."""
        if self._token is None:
            return False
        try:
            self._token.run_sync_soon(function)
        except trio.RunFinishedError:
            return False
        return True

    def _run(self) -> None:
        try:
            with for_caller(keywords=True):
                trio.run(self._main)
        except BaseException as raised:
            self._error = first_error(raised)
        finally:
            with self._lock:
                self._closed = True
            for answer in (self._opened, *self._waiting):
                if not answer.done():
                    answer.set_exception(self._why())

    def _why(self) -> BaseException:
        """Why nothing can be had any more."""
        if self._error is None:
            return usage_error("the client is closed.", "Create a new client.")
        if isinstance(self._error, P2pfleetError):
            return self._error
        told = P2pfleetError(
            f"the client's node stopped with an internal error: {self._error!r}.",
            "Report it with client.log from the data folder, then create a new client. "
            f"{WHERE_TO_REPORT}",
        )
        told.__cause__ = self._error
        return told

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        with self._everything:
            if self._closed:
                return
            async with self._open() as resource, trio.open_nursery() as nursery:
                self._nursery = nursery
                self._opened.set_result(resource)
                await trio.sleep_forever()


# ---- the end of the interpreter ------------------------------------------------------------------

_open_ones: weakref.WeakSet[Background[Any]] = weakref.WeakSet()
_guard: threading.Thread | None = None
_guard_lock = threading.Lock()


def _with_interpreter(background: Background[Any]) -> None:
    """Have it stopped in order when the interpreter ends.

    An ``atexit`` handler would come too late: no thread can be started then, and a node that closes
    needs some. The interpreter waits for this thread, which waits for the main one.
    """
    global _guard
    with _guard_lock:
        _open_ones.add(background)
        if _guard is None or not _guard.is_alive():
            _guard = threading.Thread(target=_stop_all, name="p2pfleet-end", daemon=False)
            _guard.start()


def _stop_all() -> None:
    threading.main_thread().join()
    for background in list(_open_ones):
        background.stop()
