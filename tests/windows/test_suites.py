"""The portable tests, run by the Windows Python."""

from __future__ import annotations

import pytest

from tests.windows import wine
from tests.windows.suites import SUITES, arguments

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("windows")]


@pytest.mark.parametrize("name", SUITES)
def test_they_pass_on_windows(name: str) -> None:
    done = wine.run(*arguments(name), cwd=wine.CHECKOUT)

    print(done.stdout)
    assert done.returncode == 0, done.stderr
