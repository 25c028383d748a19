"""Processor time of this process and its descendants, including those that have ended.

Linux adds an ended child's time to its parent's. Windows does not, and macOS shows it only to the
parent, so there each descendant is tracked from the first reading that sees it.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from p2pfleet.system import OTHER_NODES, PROC
from p2pfleet.system.clocks import awake_s

_PROCESSES_MAX = 512


def own_cpu_s() -> float:
    """Return the seconds of this node, ``DELEGATED``, and descendants except ``OTHER_NODES``."""
    if sys.platform == "linux":
        family_s = sum(map(_used_s, _family(os.getpid())))
    else:
        family_s = _TRACKED.total_s()
    return family_s + DELEGATED.total_s()


class CoreTimes(NamedTuple):
    """The seconds of some cores since boot, summed. Empty ``cores`` means the whole machine."""

    cores: frozenset[str]
    total_s: float
    busy_s: float


def usable_core_times() -> CoreTimes:
    """Return the times of the cores that this process may run on; outside Linux, of all.

    On Linux, the time of other programs at idle priority does not count as busy.
    """
    if sys.platform == "linux":
        # Not from psutil, whose list has no numbers and skips cores that are offline. A container
        # may show renumbered cores; its totals then cover only its own.
        with suppress(OSError, KeyError, ValueError):
            lines = map(str.split, (PROC / "stat").read_text().splitlines())
            rows = {row[0]: row[1:9] for row in lines if row}
            cores = frozenset(f"cpu{number}" for number in os.sched_getaffinity(0))
            columns = zip(*(rows[core] for core in cores), strict=True)
            parts = [sum(map(int, one)) / os.sysconf("SC_CLK_TCK") for one in columns]
            user, nice, system, _idle, _iowait, irq, softirq, _steal = parts
            busy_s = user + nice + system + irq + softirq - _IDLE_PRIORITY.total_s()
            return CoreTimes(cores, sum(parts), busy_s)
    times = psutil.cpu_times()
    # Guests are part of user and nice already.
    busy_s = sum(getattr(times, one, 0.0) for one in ("user", "nice", "system", "irq", "softirq"))
    rest_s = sum(getattr(times, one, 0.0) for one in ("idle", "iowait", "steal"))
    return CoreTimes(frozenset(), busy_s + rest_s, busy_s)


class DelegatedTime:
    """Estimates the processor time of work for this node in programs that it did not start.

    The owner's browser also runs other tabs, so its processes' times cannot be used.
    """

    def __init__(self, clock: Callable[[], float] = awake_s) -> None:
        self._lock, self._clock = threading.Lock(), clock
        self._cores, self._total_s, self._at_s = 0, 0.0, clock()

    @contextmanager
    def one_core(self) -> Iterator[None]:
        """Count one core as busy during the block."""
        self._advance(1)
        try:
            yield
        finally:
            self._advance(-1)

    def total_s(self) -> float:
        """Return the seconds so far, including those of open blocks."""
        return self._advance(0)

    def _advance(self, more_cores: int) -> float:
        with self._lock:
            before_s, self._at_s = self._at_s, self._clock()
            self._total_s += self._cores * (self._at_s - before_s)
            self._cores += more_cores
            return self._total_s


DELEGATED = DelegatedTime()


class TrackedTime:
    """Sums the processor time of this process's family, and keeps that of members that end."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._members: dict[psutil.Process, tuple[Callable[[], float], float]] = {}
        self._ended_s = 0.0

    def total_s(self) -> float:
        """Return the seconds so far. The result never falls."""
        with self._lock:
            running = set(_descendants(os.getpid()))
            for orphan in self._members.keys() - running:  # a browser may outlive its launcher
                with suppress(psutil.Error):
                    running.update(orphan.children(recursive=True))
            for process in running - self._members.keys():
                with suppress(psutil.Error):
                    self._members[process] = (_reader(process), 0.0)
            for process, (read, before_s) in list(self._members.items()):
                used_s = before_s
                with suppress(psutil.Error):
                    used_s = max(used_s, read())
                self._members[process] = (read, used_s)
                if process not in running and not process.is_running():
                    self._ended_s += self._members.pop(process)[1]
            # Both are lower bounds. On macOS the second has the children that no reading saw.
            own = os.times()
            ended_s = max(self._ended_s, own.children_user + own.children_system)
            return own.user + own.system + ended_s + sum(s for _, s in self._members.values())


_TRACKED = TrackedTime()


def _reader(process: psutil.Process) -> Callable[[], float]:
    """Return a function that reads a process's own time. Both raise ``psutil.Error``."""
    if sys.platform == "win32":
        import pywintypes
        import win32api
        import win32con
        import win32process

        try:  # the handle keeps the final times readable after the process has ended
            handle = win32api.OpenProcess(
                win32con.PROCESS_QUERY_LIMITED_INFORMATION, False, process.pid
            )
        except pywintypes.error as error:
            raise psutil.AccessDenied(process.pid) from error

        def read() -> float:
            try:
                times = win32process.GetProcessTimes(handle)
            except pywintypes.error as error:
                raise psutil.NoSuchProcess(process.pid) from error
            return float(times["UserTime"] + times["KernelTime"]) / 1e7

    else:

        def read() -> float:
            return float(sum(process.cpu_times()[:2])) if process.is_running() else 0.0

    return read


def _descendants(first: int) -> list[psutil.Process]:
    """Return a process's descendants, without ``OTHER_NODES`` and theirs."""
    everybody = psutil.Process(first).children(recursive=True)
    others = [each for each in everybody if each.pid in OTHER_NODES]
    for root in tuple(others):
        with suppress(psutil.Error):
            others += root.children(recursive=True)
    return [each for each in everybody if each not in others]


def _family(first: int) -> Iterable[int]:
    """Return a process and its descendants on Linux, without ``OTHER_NODES`` and theirs."""
    listed = Path(f"/proc/{first}/task/{first}/children")
    if not listed.exists():  # not every kernel keeps it
        return [first, *(each.pid for each in _descendants(first))]
    waiting, found = [first], {first}
    while waiting and len(found) < _PROCESSES_MAX:
        children: set[int] = set()
        with suppress(OSError):  # the process may end while its threads are listed
            for thread in Path(f"/proc/{waiting.pop()}/task").glob("*/children"):
                with suppress(OSError):
                    children.update(map(int, thread.read_text("ascii").split()))
        children -= OTHER_NODES
        waiting += children - found
        found |= children
    return found


if sys.platform == "linux":

    class IdlePriorityTime:
        """Sums the time of other programs' processes under ``SCHED_IDLE`` on this process's cores.

        Nobody waits for those. They include the units of other nodes, and two nodes that counted
        each other as load would both pause.
        """

        def __init__(self) -> None:
            self._lock = threading.Lock()
            self._seen: dict[int, float] = {}
            self._total_s = 0.0

        def total_s(self) -> float:
            """Return the seconds so far. The result never falls."""
            cores, own, found = os.sched_getaffinity(0), set(_family(os.getpid())), {}
            with self._lock:
                for pid in {int(one) for one in os.listdir(PROC) if one.isdecimal()} - own:
                    with suppress(OSError):
                        idle = os.sched_getscheduler(pid) == os.SCHED_IDLE
                        if idle and os.sched_getaffinity(pid) <= cores:
                            found[pid] = _clock_s(pid)
                            self._total_s += max(0.0, found[pid] - self._seen.get(pid, 0.0))
                self._seen = found
                return self._total_s

    _IDLE_PRIORITY = IdlePriorityTime()

    def _clock_s(process: int) -> float:
        """Read a process's own time, as with clock_getcpuclockid(3). Raises ``OSError``."""
        return time.clock_gettime(~process << 3 | 2)

    def _used_s(process: int) -> float:
        """Return what a process and the children that it waited for used; 0 if it has ended."""
        with suppress(psutil.Error):
            times = psutil.Process(process).cpu_times()
            return float(times.user + times.system + times.children_user + times.children_system)
        # Where /proc hides what one may not examine (hidepid, systemd's ProtectProc), it hides
        # children that locked themselves in. Their clock can still be read.
        with suppress(OSError, OverflowError):
            return _clock_s(process)
        return 0.0
