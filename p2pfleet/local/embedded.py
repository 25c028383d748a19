"""Run a command's event loop, with an embedded node or a link to one, and shut it down on signals.

Signals are handled here and not by trio, so that the process can exit even if the event loop is
stuck. A node that does not close in time is abandoned; its state is already on disk.
"""

import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from types import FrameType

import trio

from p2pfleet.core.errors import P2pfleetError, first_error
from p2pfleet.system.console import without_quick_edit
from p2pfleet.system.signals import ALARM, STOP, set_alarm

# Abandoned event loops. They stay referenced because finalising them would only print tracebacks.
wrecks: list[BaseException] = []

OnInterrupt = Callable[[], Callable[[], None] | None]

CLOSE_TIMEOUT_S = 20.0
FORCED_CLOSE_TIMEOUT_S = 3.0


class Ended[Result]:
    """How a run ended: with a ``result``, ``interrupted`` by a signal, or else by a stop request
    on the control socket. ``torn``: the node did not close in time."""

    def __init__(self) -> None:
        self.result: Result | None = None
        self.error: Exception | None = None
        self.interrupted = False
        self.torn = False


class _GaveUp(BaseException):
    """The node does not close; raised by a signal handler, straight through the event loop."""


class _Stopper:
    """Escalates from a graceful stop to cancellation to abandoning the event loop."""

    def __init__(
        self, stop_note: Callable[[], None] | None, on_interrupt: OnInterrupt | None
    ) -> None:
        self._note = stop_note
        self._on_interrupt = on_interrupt
        self._token: trio.lowlevel.TrioToken | None = None
        self._everything: trio.CancelScope | None = None
        self._ours = threading.current_thread() is threading.main_thread()
        self._count = 0
        self.opened = False
        self.working = trio.CancelScope()

    @property
    def interrupted(self) -> bool:
        return self._count > 0

    @contextmanager
    def installed(self) -> Iterator[None]:
        """While the block runs, SIGINT, SIGTERM and the alarm are ours."""
        if not self._ours:
            yield
            return
        handlers = {**dict.fromkeys(STOP, self._signalled), ALARM: self._give_up}
        before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
        try:
            yield
        finally:
            self.set_timeout(0.0)
            for number, old in before.items():
                signal.signal(number, old)

    def begin(self, everything: trio.CancelScope) -> None:
        """The event loop runs; ``everything`` is what the second signal cancels."""
        self._token = trio.lowlevel.current_trio_token()
        self._everything = everything
        if self._count:
            everything.cancel()

    def set_timeout(self, seconds: float) -> None:
        """Give up so many seconds from now; 0: never."""
        if self._ours:
            # Again and again, since the first one may hit where its exception is swallowed.
            set_alarm(seconds, every_s=1.0)

    def stop(self) -> None:
        """Begin to end the node; called in the event loop."""
        assert self._everything is not None
        if self.opened:
            self.working.cancel()
        else:
            self._everything.cancel()
        if self._note is not None:
            self._note()

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGINT and self._on_interrupt is not None and self._token is not None:
            callback = self._on_interrupt()
            if callback is not None:
                self._token.run_sync_soon(callback)
                return
        self._count += 1
        if self._token is None or self._everything is None:
            raise KeyboardInterrupt
        if self._count == 1:
            self.set_timeout(CLOSE_TIMEOUT_S)
            self._token.run_sync_soon(self.stop)
        elif self._count == 2:
            self.set_timeout(FORCED_CLOSE_TIMEOUT_S)
            self._token.run_sync_soon(self._everything.cancel)
        else:
            raise _GaveUp

    def _give_up(self, number: int, frame: FrameType | None) -> None:
        raise _GaveUp


def supervise[Resource, Result](
    context: AbstractAsyncContextManager[Resource],
    body: Callable[[Resource], Awaitable[Result]],
    *,
    stop_note: Callable[[], None] | None = None,
    until: Callable[[], Awaitable[None]] | None = None,
    on_interrupt: OnInterrupt | None = None,
) -> Ended[Result]:
    """Run ``body`` inside ``context`` in a new event loop.

    The first SIGINT or SIGTERM (or the end of ``until``) cancels ``body`` and closes the context,
    the second cancels the closing, and the third abandons it, as does ``CLOSE_TIMEOUT_S``.
    ``on_interrupt`` may claim a SIGINT by returning a callback, which runs in the event loop.
    """
    ended: Ended[Result] = Ended()
    stopper = _Stopper(stop_note, on_interrupt)
    try:
        with without_quick_edit(), stopper.installed():
            trio.run(_run, context, body, until, ended, stopper)
    except (_GaveUp, trio.TrioInternalError, BaseExceptionGroup) as error:
        if _gave_up(error):
            wrecks.append(error)
            ended.torn = True
        elif ended.error is None:
            if not isinstance(refusal := first_error(error), P2pfleetError):
                raise
            ended.error = refusal  # of the context, such as a folder in use
    if ended.error is not None:
        raise ended.error  # without the nurseries' exception groups, so callers can catch it
    ended.interrupted = stopper.interrupted
    return ended


def _gave_up(error: BaseException | None, seen: tuple[int, ...] = ()) -> bool:
    # An error that was unwrapped from a group has that group as its context, which is a cycle.
    if error is None or id(error) in seen:
        return False
    group = error.exceptions if isinstance(error, BaseExceptionGroup) else None
    inner = group or (error.__cause__ or error.__context__,)
    return isinstance(error, _GaveUp) or any(_gave_up(one, (*seen, id(error))) for one in inner)


async def _run[Resource, Result](
    context: AbstractAsyncContextManager[Resource],
    body: Callable[[Resource], Awaitable[Result]],
    until: Callable[[], Awaitable[None]] | None,
    ended: Ended[Result],
    stopper: _Stopper,
) -> None:
    async with trio.open_nursery() as nursery:
        stopper.begin(nursery.cancel_scope)
        if until is not None:
            nursery.start_soon(_stop_after, until, stopper)
        async with context as resource:
            stopper.opened = True
            with stopper.working:
                try:
                    ended.result = await body(resource)
                except Exception as error:
                    ended.error = error
                    raise
                finally:
                    stopper.set_timeout(CLOSE_TIMEOUT_S)
        nursery.cancel_scope.cancel()


async def _stop_after(until: Callable[[], Awaitable[None]], stopper: _Stopper) -> None:
    await until()
    stopper.set_timeout(CLOSE_TIMEOUT_S)
    stopper.stop()
