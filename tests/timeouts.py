"""Fail a test that hangs, and let the run go on.

The timeout arrives as SIGINT, because trio unwinds its tasks on that signal. The exception that
pytest-timeout raises abandons the event loop, and every later ``trio.run`` of the worker fails.
"""

from __future__ import annotations

import contextlib
import faulthandler
import math
import os
import signal
import threading
from collections.abc import Generator
from time import monotonic, sleep, time  # tests patch the module

import psutil
import pytest

LIMIT_S = 600.0
LONG_LIMIT_S = 3 * 3600.0
# Clean-up that hangs is interrupted too. If that does not help, the worker exits.
GRACE_S = 30.0
INTERRUPTS = 3
SHORTEST_S = 0.2  # an interrupt must not arrive before its phase has begun
DEADLINE = pytest.StashKey[float]()
"""The session's end on the monotonic clock. A test that it interrupts is skipped, not failed."""


def _limit_s(item: pytest.Item) -> float:
    if own := item.get_closest_marker("timeout"):
        return float(own.args[0])
    slow = item.get_closest_marker("long") or item.get_closest_marker("soak")
    return LONG_LIMIT_S if slow else LIMIT_S


class _Watchdog(threading.Thread):
    """Interrupts the thread that made it, until ``done`` is set. It is started when it is due."""

    def __init__(self, limit_s: float) -> None:
        super().__init__(name="test-timeout", daemon=True)
        self.done = threading.Event()
        self.due = monotonic() + limit_s
        self._test_thread = threading.get_ident()
        self._began = time()
        self._processes: list[psutil.Process] = []

    def run(self) -> None:
        faulthandler.dump_traceback(2)
        for _ in range(INTERRUPTS):
            self._note_processes()  # before the interrupt, which may orphan some
            if hasattr(signal, "pthread_kill"):
                signal.pthread_kill(self._test_thread, signal.SIGINT)
            else:  # Windows
                signal.raise_signal(signal.SIGINT)
            if self.done.wait(GRACE_S):
                return
        self.kill_processes(everything=True)
        os._exit(1)

    def _note_processes(self) -> None:
        self._processes += psutil.Process().children(recursive=True)

    def kill_processes(self, everything: bool = False) -> None:
        """Kill the processes started since the watchdog. Older ones belong to shared fixtures."""
        self._note_processes()
        # psutil counts from the boot time, which it knows only to a second.
        since = self._began - 1
        for process in self._processes:
            with contextlib.suppress(psutil.Error):
                shared = "p2pfleet.local.fork_server" in process.cmdline()
                if everything or (process.create_time() >= since and not shared):
                    process.kill()


_armed: set[_Watchdog] = set()
_arming = threading.Lock()


def _start_due_watchdogs() -> None:
    """Poll, because a thread for each phase would cost more than most tests do."""
    while True:
        sleep(SHORTEST_S / 2)
        with _arming:
            for watchdog in [one for one in _armed if one.due <= monotonic()]:
                _armed.remove(watchdog)
                watchdog.start()


def pytest_sessionstart() -> None:
    threading.Thread(target=_start_due_watchdogs, name="test-timeout", daemon=True).start()


def _limited(item: pytest.Item, deadline: float = math.inf) -> Generator[None, object, object]:
    """Limit one phase of a test: its set-up, its call or its teardown."""
    limit_s, left_s = _limit_s(item), max(deadline - monotonic(), SHORTEST_S)
    watchdog = _Watchdog(min(limit_s, left_s))
    with _arming:
        _armed.add(watchdog)
    try:
        return (yield)
    finally:
        with _arming:
            _armed.discard(watchdog)
        if watchdog.ident is not None:
            watchdog.done.set()
            watchdog.join()
            watchdog.kill_processes()
            if left_s < limit_s:
                pytest.skip("interrupted, because the run's time is up")
            raise TimeoutError(f"the test took more than {limit_s:g} s")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _limited(item, item.session.stash.get(DEADLINE, math.inf)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _limited(item, item.session.stash.get(DEADLINE, math.inf)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, object, object]:
    return (yield from _limited(item))
