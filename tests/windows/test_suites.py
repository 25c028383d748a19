"""The portable tests, run by the Windows Python."""

from __future__ import annotations

import shlex

import pytest

from tests.windows import wine

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("windows")]

CRASHES = "tests/adapters/store/test_store_crash.py"
SUITES = {
    "system": "tests/system --ignore tests/system/test_resources.py",  # cgroups
    "kills": f"{CRASHES} -k acknowledged",
    "core": "tests/core --ignore tests/core/test_chaos.py",
    "spec": "tests/spec",
    # These two need a named pipe and a symbolic link.
    "config": "tests/config"
    " --deselect tests/config/test_config.py::test_a_file_that_is_none_is_refused"
    " --deselect tests/config/test_editing.py::test_a_linked_file_stays_linked",
    "properties": "tests/properties",
    # Eight Windows nodes. The file's other tests start a command each, which is slow under Wine.
    "main-job": "tests/e2e/test_main_job.py -k 'every_output or offline or liar'",
    "crash-points": f"{CRASHES} -k any_call",
}


@pytest.mark.parametrize("name", SUITES)
def test_they_pass_on_windows(name: str) -> None:
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long"]
    chosen = shlex.split(SUITES[name])

    done = wine.run("-m", "pytest", *options, *chosen, cwd=wine.CHECKOUT)

    print(done.stdout)
    assert done.returncode == 0, done.stderr
