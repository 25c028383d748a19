"""Run the helper programs that prepare a task, so that the terminal's keys do them no harm.

Ctrl-C must not reach a helper, since the user may go on: start it ``DETACHED``. Ctrl-Z then stops
only this process, so a time limit must not count the time for which it is stopped.
"""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from p2pfleet.system.processes import DETACHED

_STEPS = 20


@contextmanager
def time_limit(child: subprocess.Popen[bytes], seconds: float) -> Iterator[threading.Event]:
    """Kill ``child`` and set the event if the block takes longer. A suspension counts as 5 %."""
    done, late = threading.Event(), threading.Event()

    def watch() -> None:
        if not any(done.wait(seconds / _STEPS) for _ in range(_STEPS)):
            late.set()
            child.kill()

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield late
    finally:
        done.set()


def run_helper(
    command: Sequence[str], given: bytes, seconds: float
) -> subprocess.CompletedProcess[bytes]:
    """Return a program's output for the input ``given``. Raises ``subprocess.TimeoutExpired``."""
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, **DETACHED) as child:
        try:
            with time_limit(child, seconds) as late:
                output, errors = child.communicate(given)
        finally:
            child.kill()
    if late.is_set():
        raise subprocess.TimeoutExpired(command, seconds)
    return subprocess.CompletedProcess(command, child.returncode, output, errors)
