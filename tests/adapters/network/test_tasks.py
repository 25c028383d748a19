"""A failing background task does not affect the rest of the node."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.adapters.network.guard.fault_isolation import Tasks, contain_tasks
from tests.adapters.network.harness import trio_test


async def fails_when_it_is_cancelled(error: type[Exception]) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            raise error from None


@pytest.mark.parametrize("error", [trio.ClosedResourceError, ValueError])
@pytest.mark.parametrize("own", [True, False], ids=["our task", "the library's"])
@trio_test(10)
async def test_a_task_that_fails_while_it_is_cancelled_does_not_fail_the_network(
    error: type[Exception], own: bool
) -> None:
    async with trio.open_nursery() as nursery:
        if own:
            Tasks(nursery).start_soon(fails_when_it_is_cancelled, error)
        else:
            manager: Any = SimpleNamespace(
                run_task=lambda task, *args, name: nursery.start_soon(task, *args, name=name)
            )
            contain_tasks(manager)
            manager.run_task(fails_when_it_is_cancelled, error)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
