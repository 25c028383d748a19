"""Ctrl-C in the thread that waits for the synchronous client."""

import signal
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from p2pfleet.api.background import Background, wait_for_all
from p2pfleet.api.client import PublishedJob
from p2pfleet.api.pending import PendingUnit


def test_ctrl_c_while_waiting_for_a_result_is_not_replaced_by_another_error():
    unwound = []

    async def results(*, final):
        yield ["first"]
        try:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(0.2)  # like a read in a thread, which cannot be cancelled
            unwound.append(True)

    @asynccontextmanager
    async def nothing():
        yield None

    background = Background(nothing, "test")
    job = SimpleNamespace(id="", warnings=(), notes=(), terms={}, result_groups=results)
    published = PublishedJob(SimpleNamespace(_background=background), job)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            list(published.results())
        assert unwound == [True]
    finally:
        signal.signal(signal.SIGINT, before)
        background.stop()


@pytest.mark.timeout(20)
@pytest.mark.parametrize("waiting", ["call", "result", "all"])
def test_a_signal_that_does_not_wake_the_waiting_thread_still_ends_the_wait(waiting):
    @asynccontextmanager
    async def nothing():
        yield None

    background = Background(nothing, "test")
    future = PendingUnit(b"", lambda _: None).future()
    waits = {
        "call": lambda: background.call(trio.sleep_forever),
        "result": future.result,
        "all": lambda: wait_for_all([future]),
    }
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            threading.Timer(0.1, signal.raise_signal, [signal.SIGINT]).start()
            waits[waiting]()
    finally:
        signal.signal(signal.SIGINT, before)
        background.stop()
