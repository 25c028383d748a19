"""Nurseries that raise a task's error as itself, so that callers can catch it."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from p2pfleet.core.errors import first_error


@asynccontextmanager
async def background() -> AsyncIterator[trio.Nursery]:
    """Cancel the tasks when the block ends. A single error is raised as itself, not as a group."""
    try:
        async with trio.open_nursery() as nursery:
            yield nursery
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) > 1:
            raise
        raise group.exceptions[0] from group.exceptions[0].__cause__


@contextmanager
def ungrouped() -> Iterator[None]:
    """Raise the first error of a group, for tasks that can fail of the same cause."""
    try:
        yield
    except BaseExceptionGroup as group:
        error = first_error(group)
        raise error from error.__cause__
