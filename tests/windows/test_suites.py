"""The portable tests, run by the Windows Python."""

from __future__ import annotations

import pytest

from tests.windows import wine

pytestmark = pytest.mark.usefixtures("windows")

CRASHES = "tests/adapters/store/test_store_crash.py"
SHORT = {
    "system": "tests/system",
    "kills": f"{CRASHES} -k acknowledged",
}
LONG = {
    "pure": "tests/core tests/spec tests/config tests/properties",
    "crash-points": f"{CRASHES} -k any_call",
}


@pytest.mark.parametrize(
    "name", [*SHORT, *(pytest.param(name, marks=pytest.mark.long) for name in LONG)]
)
def test_they_pass_on_windows(name: str) -> None:
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long"]

    done = wine.run("-m", "pytest", *options, *(SHORT | LONG)[name].split(), cwd=wine.CHECKOUT)

    print(done.stdout)
    assert done.returncode == 0, done.stderr
