"""Decide when a node keeps its machine awake."""

import math
from collections.abc import Callable
from typing import NamedTuple

import trio

from p2pfleet.system.batteries import POWER_SUPPLY, read_batteries
from p2pfleet.system.sleep import staying_awake

LOOK_S = 5.0
AFTER_OWN_JOB_S = 30.0
"""A machine may sleep the moment that a hold ends, and a training round or a part may follow."""
AFTER_UNIT_S = 300.0
"""Covers the wait for the next job, and a short pause such as one to cool down."""


class Activity(NamedTuple):
    """What a machine is doing.

    Attributes:
        publishing: It has an unfinished job of its own, which only it can settle.
        own_share: It computes such a job too, which by default it does not for a detached one.
        asked: ``keep_awake`` is on, and the owner has not paused the node.
        computing: A unit is in progress.
        executed: The units executed so far.
    """

    publishing: bool
    own_share: bool
    asked: bool
    computing: bool
    executed: int


def on_mains() -> bool:
    """Whether the machine is known not to run on its battery. Blocks."""
    return read_batteries(POWER_SUPPLY)[1] is False


async def keep_awake(activity: Callable[[], Activity]) -> None:
    """Prevent idle sleep whenever ``activity`` calls for it, until cancelled."""
    published_at = shared_at = computed_at = -math.inf
    executed = 0

    async def needed() -> bool:
        nonlocal published_at, shared_at, computed_at, executed
        await trio.sleep(LOOK_S)
        seen, now = activity(), trio.current_time()
        if seen.publishing:
            published_at = now
        if seen.own_share:
            shared_at = now
        if seen.computing or seen.executed != executed:
            computed_at, executed = now, seen.executed
        if now - shared_at <= AFTER_OWN_JOB_S:
            return True
        working = seen.asked and now - computed_at <= AFTER_UNIT_S
        waiting = now - published_at <= AFTER_OWN_JOB_S
        return (working or waiting) and await trio.to_thread.run_sync(on_mains)

    while True:
        if await needed():
            with staying_awake():
                while await needed():
                    pass
