"""The start-up self-test, in which real children try to escape.

A child reports each attempt before making the next. If the filter kills it, the attempt counts as
blocked and a new child continues. An untried attempt never counts as blocked, and a child that
cannot be locked down fails the test. A child that is late or cut short has shown nothing, and is
repeated with more time.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import msgpack

from .child import CHANNEL, Origin, keep_only
from .escapes import ATTEMPTS, SECOND_LOCK, Attempt
from .lockdown import LockDownFailed, lock_down
from .numeric import numeric_class
from .terms import EXIT_SHORTAGE, EXIT_UNLOCKED, ChildLimits, is_shortage, was_cut_short

_TERMS = ChildLimits(
    memory_bytes=256 * 2**20,
    cpu_ms=10_000,
    load_cpu_ms=10_000,
    output_bytes=0,
    model_bytes=0,
    input_capacity=0,
    output_capacity=0,
    nice=0,
    idle=False,
    image_bytes=1,  # the widest filter that a child gets
)
_ATTEMPT_SECONDS = 10
_NUMERIC_SECONDS = 20
_PATIENCE = (1, 2, 4)
"""Factors on a child's time limit, one for each try."""
_MAX_REPORT_BYTES = 4096
_LOCKED = "locked"


class Tried(NamedTuple):
    """What became of one attempt."""

    name: str
    prevents: str
    blocked: bool
    how: str


class _Ended(NamedTuple):
    said: list[list[Any]]
    code: int  # negative for a signal


class SelfTest:
    """The self-test of the children of one server."""

    def __init__(self, origin: Callable[[], Origin]) -> None:
        self._origin = origin

    def escapes(self) -> list[Tried]:
        """Every attempt of ``ATTEMPTS``, behind every lock."""
        return self._try(ATTEMPTS, filtered=True)

    def second_lock(self) -> list[Tried]:
        """What the locks behind the filter block by themselves."""
        return self._try(SECOND_LOCK, filtered=False)

    def numeric_class(self) -> bytes:
        """The numeric class, computed by a locked-down child; empty if that fails."""

        def run() -> None:
            _say([numeric_class()])

        ended = self._child(run, filtered=True, seconds=_NUMERIC_SECONDS)
        match ended.said:
            case [["locked"], [bytes(value)]]:
                return value
        return b""

    def _try(self, attempts: Sequence[Attempt], *, filtered: bool) -> list[Tried]:
        results: list[Tried] = []
        while len(results) < len(attempts):
            rest = attempts[len(results) :]
            ended = self._child(partial(_run, rest), filtered=filtered)
            if not ended.said or ended.said[0] != [_LOCKED]:
                how = f"the child was not locked down: {_last(ended)}"
                return results + [Tried(a.name, a.prevents, False, how) for a in rest]
            for attempt, (blocked, how) in zip(rest, ended.said[1:], strict=False):
                results.append(Tried(attempt.name, attempt.prevents, bool(blocked), str(how)))
            if len(results) < len(attempts):
                attempt = attempts[len(results)]
                by_filter = ended.code == -signal.SIGSYS
                results.append(Tried(attempt.name, attempt.prevents, by_filter, _last(ended)))
        return results

    def _child(
        self, run: Callable[[], None], *, filtered: bool, seconds: float = _ATTEMPT_SECONDS
    ) -> _Ended:
        for factor in _PATIENCE:
            ended = self._once(run, filtered, time.monotonic() + factor * seconds)
            if not was_cut_short(ended.code):
                return ended
        raise TimeoutError(f"the self-test was cut short {len(_PATIENCE)} times: {_last(ended)}")

    def _once(self, run: Callable[[], None], filtered: bool, deadline: float) -> _Ended:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours:
            origin = self._origin()
            pid = os.fork()
            if pid == 0:
                _live(theirs.fileno(), origin, run, filtered)
            theirs.close()
            said = _listen(ours, deadline)
        if not _ends(pid, deadline):
            os.kill(pid, signal.SIGKILL)
        return _Ended(said, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


def _live(channel_fd: int, origin: Origin, run: Callable[[], None], filtered: bool) -> NoReturn:
    status = 70
    try:
        keep_only(channel_fd, origin)
        lock_down(_TERMS, origin.server, origin.memory, origin.locks, filtered=filtered)
        _say([_LOCKED])
        run()
        status = 0
    except Exception as error:
        if is_shortage(error):
            status = EXIT_SHORTAGE
        elif isinstance(error, LockDownFailed):
            status = EXIT_UNLOCKED
    finally:
        os._exit(status)


def _run(attempts: Sequence[Attempt]) -> None:
    for attempt in attempts:
        try:
            attempt.run()
        except OSError as error:
            _say([True, error.strerror or str(error)])
        except (RuntimeError, MemoryError) as error:  # "can't start new thread"
            _say([True, str(error) or type(error).__name__])
        else:
            _say([False, "it was possible"])


def _say(message: list[Any]) -> None:
    os.write(CHANNEL, msgpack.packb(message))


def _listen(channel: socket.socket, deadline: float) -> list[list[Any]]:
    said = []
    while select.select([channel], [], [], max(0, deadline - time.monotonic()))[0]:
        data = channel.recv(_MAX_REPORT_BYTES)
        if not data:
            break
        said.append(msgpack.unpackb(data))
    return said


def _ends(pid: int, deadline: float) -> bool:
    while not os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.0005)
    return True


def _last(ended: _Ended) -> str:
    if ended.code >= 0:
        return f"it ended with status {ended.code}"
    name = signal.Signals(-ended.code).name
    return "ended by the filter" if name == "SIGSYS" else f"ended by {name}"
