"""Tests that run on Linux and drive Windows processes under Wine."""

from __future__ import annotations

import pytest

from tests.windows import wine


@pytest.fixture(scope="session")
def windows() -> None:
    """Skip unless Wine and the Windows Python are set up."""
    if not wine.ready():
        pytest.skip("no Windows Python: run `python -m tests.fetch wine`")
