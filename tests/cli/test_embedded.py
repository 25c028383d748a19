"""The event loop of a command."""

from contextlib import asynccontextmanager

import pytest

from p2pfleet.adapters.store.data_folder import FolderInUse, lock_data_dir
from p2pfleet.local.embedded import supervise


def test_a_command_that_loses_the_race_for_a_folder_can_catch_that(tmp_path):
    @asynccontextmanager
    async def node():
        with lock_data_dir(tmp_path):
            yield

    with lock_data_dir(tmp_path), pytest.raises(FolderInUse) as caught:
        supervise(node(), pytest.fail)
    assert caught.value.by_neighbour
