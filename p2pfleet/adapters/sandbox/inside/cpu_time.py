"""Measure a unit's CPU time, even if it is shorter than a kernel clock tick."""

from __future__ import annotations

import time


class CpuWatch:
    """Measures from its making on.

    While a limit of processor time is set, Linux brings a process's own count up to date with its
    ticks only, so that most short units seemed to take none; a thread's count is always exact. The
    larger of the two is right for those and, where a model has several threads, for long ones.
    """

    def __init__(self) -> None:
        self._process = time.process_time()
        self._thread = time.thread_time()

    def used_us(self) -> int:
        """Microseconds so far."""
        process, thread = time.process_time() - self._process, time.thread_time() - self._thread
        return round(max(process, thread) * 1_000_000)
