"""The thread that runs a synchronous client's event loop."""

import threading
from contextlib import asynccontextmanager

import trio

from p2pfleet.api.background import Background


def test_a_resource_is_not_cancelled_while_it_closes():
    steps = []

    @asynccontextmanager
    async def resource():
        try:
            yield "open"
        finally:
            await trio.lowlevel.checkpoint()
            steps.append("closed")

    background = Background(resource, "test")
    assert background.resource() == "open"
    background.stop()
    assert steps == ["closed"]


def test_a_resource_that_is_still_opening_is_cancelled():
    opening, cancelled = threading.Event(), threading.Event()

    @asynccontextmanager
    async def resource():
        try:
            opening.set()
            await trio.sleep_forever()
        finally:
            cancelled.set()
        yield

    background = Background(resource, "test")
    background.start()
    opening.wait()
    background.stop()
    assert cancelled.is_set()
