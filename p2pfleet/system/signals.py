"""The signals that stop a process, an alarm, and signals to other processes."""

import _thread
import os
import signal
import sys
import threading
import time
from typing import Final

if sys.platform == "win32":
    STOP: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
    ALARM: Final = signal.SIGABRT  # only simulated: Windows has no spare signal
    KILL, FREEZE, THAW = 9, 19, 18
    _alarms = [object()]
else:
    STOP: Final = (signal.SIGINT, signal.SIGTERM)
    ALARM: Final = signal.SIGALRM
    KILL, FREEZE, THAW = signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT

GRACEFUL: Final = sys.platform != "win32"
"""Whether another process can handle the SIGTERM that it is sent. On Windows it is killed."""
CPU_TIMER: Final = sys.platform != "win32"
"""Whether a process can have a signal end it after some processor time."""


def set_alarm(seconds: float, every_s: float) -> None:
    """Raise ``ALARM`` in ``seconds``, and then repeatedly. 0 cancels it. Safe in a handler."""
    if sys.platform == "win32":
        alarm = _alarms[0] = object()

        def ring() -> None:
            time.sleep(seconds)
            while _alarms[0] is alarm:
                signal_main_thread(ALARM)
                time.sleep(every_s)

        if seconds:
            _thread.start_new_thread(ring, ())
    else:
        signal.setitimer(signal.ITIMER_REAL, seconds, every_s if seconds else 0.0)


def signal_main_thread(number: int) -> None:
    """Run the Python handler of a signal in the main thread."""
    if sys.platform == "win32":
        _thread.interrupt_main(signal.Signals(number))
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def send(pid: int, number: int) -> None:
    """Send SIGTERM, ``KILL``, ``FREEZE`` or ``THAW``. Raises :class:`OSError`."""
    if sys.platform == "win32":
        import psutil

        try:
            process = psutil.Process(pid)
            if number != FREEZE or process.status() != psutil.STATUS_STOPPED:  # Windows counts them
                {FREEZE: process.suspend, THAW: process.resume}.get(number, process.kill)()
        except psutil.Error as error:
            raise ProcessLookupError(pid) from error
    else:
        os.kill(pid, number)
