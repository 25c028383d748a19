"""SIGINT and SIGTERM handling for synchronous code, with uninterruptible sections."""

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from p2pfleet.system.signals import STOP, signal_main_thread


class Interruptions:
    """Turns both signals into KeyboardInterrupt, except inside :meth:`held` blocks."""

    def __init__(self) -> None:
        self._held = False
        self._pending = False
        self.number = 0
        """The signal that came last."""

    @contextmanager
    def raised(self) -> Iterator[None]:
        """Raise KeyboardInterrupt on either signal during the block."""
        if threading.current_thread() is not threading.main_thread():
            yield  # only the main thread can install handlers
            return
        before = {number: signal.signal(number, self._arrived) for number in STOP}
        hook, timers = sys.unraisablehook, list[threading.Timer]()

        def raise_again(lost: sys.UnraisableHookArgs) -> None:
            # Python discards an exception inside a finalizer, and every import runs one.
            if lost.exc_type is KeyboardInterrupt and self.number:
                timers.append(threading.Timer(0.01, signal_main_thread, (self.number,)))
                timers[-1].start()
            else:
                hook(lost)

        sys.unraisablehook = raise_again
        try:
            yield
        finally:
            sys.unraisablehook = hook
            for timer in timers:
                timer.cancel()
            for number, handler in before.items():
                signal.signal(number, handler)

    @contextmanager
    def held(self) -> Iterator[None]:
        """Defer signals until the block ends.

        This protects clean-ups, and the start of a process until its id is recorded.
        """
        if self._held:
            yield
            return
        self._held = True
        try:
            yield
        finally:
            self._held = False
        if self._pending:
            self._pending = False
            raise KeyboardInterrupt

    def _arrived(self, number: int, frame: FrameType | None) -> None:
        self.number = number
        if self._held:
            self._pending = True
            return
        raise KeyboardInterrupt
