"""The portable tests. ``python -m tests.windows.suites`` runs them on this system, without Wine."""

from __future__ import annotations

import shlex
import subprocess
import sys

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


def arguments(name: str) -> list[str]:
    """Return the arguments with which Python runs a suite."""
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long"]
    return ["-m", "pytest", *options, *shlex.split(SUITES[name])]


if __name__ == "__main__":
    chosen = sys.argv[1:] or SUITES
    if failed := [name for name in chosen if subprocess.call([sys.executable, *arguments(name)])]:
        sys.exit(f"failed suites: {', '.join(failed)}")
