"""Connect the API's clients to a fake node, with a new data folder for each module."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from p2pfleet.api import Client
from tests.api.lone_computer import LoneComputer, lone_link


@pytest.fixture(scope="module")
def computers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[LoneComputer]]:
    """List the computers that clients have opened, in that order."""
    found: list[LoneComputer] = []
    home = tmp_path_factory.mktemp("home")
    link = lone_link(home, found.append)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("P2PFLEET_DATA_DIR", str(home))
        patch.setattr("p2pfleet.api.trio_client.open_link", link)
        yield found


@pytest.fixture(scope="module")
def client(computers: list[LoneComputer]) -> Iterator[Client]:
    """Share one client among the tests that do not close it. It uses the first computer."""
    with Client() as opened:
        yield opened.start()
