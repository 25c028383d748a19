"""Tests that run on Linux and drive Windows processes under Wine."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.local import Testnet, running_testnet
from tests.windows import wine


@pytest.fixture(scope="session")
def windows() -> None:
    """Skip unless Wine and the Windows Python are set up."""
    if not wine.ready():
        pytest.skip("no Windows Python: run `python -m tests.fetch wine`")


@pytest.fixture(scope="module")
def net(windows: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testnet]:
    """Three volunteers on Linux."""
    with running_testnet(tmp_path_factory.mktemp("net") / "NET", nodes=3) as running:
        yield running


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A folder whose name has spaces, and letters inside and outside code page 1252."""
    folder = tmp_path / "Zoë Łęcka 数据"
    folder.mkdir()
    return folder
