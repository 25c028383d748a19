"""Run the sandboxes and the browser of every node that a test starts at normal priority.

At idle priority they starve beside other tests. ``tests/conftest.py`` puts this folder on
``PYTHONPATH``, so the change reaches nodes however they are started: by a fork, in a network
namespace, or by another command. ``tests.e2e.local.real_priority`` turns it off.

In the same way, the records of written outputs are kept out of the user's cache, and
``P2PFLEET_TEST_WIRED`` makes a node report a wired network whatever the machine's routes are.

Commands and nodes find no pandas, as in a user's installation. pyarrow would import it in each.
"""

import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path


def _patch(machine):
    real = machine.SandboxConfig

    def config(**fields):
        # Read at each call: a forked node gets its environment after the imports.
        if "P2PFLEET_TEST_REAL_PRIORITY" not in os.environ:
            fields |= {"nice": 0, "idle": False}
        return real(**fields)

    machine.SandboxConfig = config


def _keep_session(browsers):
    real = getattr(browsers, "lower_priority", None)  # releases lack it
    wanted = "P2PFLEET_TEST_REAL_PRIORITY"
    browsers.lower_priority = lambda pid: real(pid) if wanted in os.environ else None


def _hide_groups(groups):
    real, wanted = groups.cpu_standing, "P2PFLEET_TEST_REAL_PRIORITY"
    # In a desktop's session, a worker would pause for the other tests.
    groups.cpu_standing = lambda: real() if wanted in os.environ else "yields"


def _move_records(guard):
    real = guard.cache_folder
    guard.cache_folder = lambda: Path(os.environ.get("P2PFLEET_TEST_RECORDS") or real())


def _replace_missing_libraries():
    """Releases up to 0.5.0 let libp2p import two packages that have no wheels for this Python."""
    for name, classes in {"coincurve": "PrivateKey PublicKey", "miniupnpc": "UPnP"}.items():
        module = sys.modules[name] = type(sys)(name)
        vars(module).update(dict.fromkeys(classes.split(), type(name, (), {})))


def _plug_in(telemetry):
    if "P2PFLEET_TEST_WIRED" in os.environ:
        wired = telemetry.readings.Connection("cable", None)
        telemetry.MachineTelemetry._from_kernel_files = lambda _: wired


_PATCHES = {
    "p2pfleet.adapters.telemetry.machine": _plug_in,
    "p2pfleet.node.machine": _patch,
    "p2pfleet.system.browsers": _keep_session,
    "p2pfleet.system.linux.cpu_groups": _hide_groups,
    "p2pfleet.tables.outputs.output_guard": _move_records,
    "p2pfleet.adapters.outputs.output_guard": _move_records,  # in release 0.5.0
}


_IS_PROGRAM = not {"p2pfleet.cli.main", "p2pfleet.local.fork_server"}.isdisjoint(
    getattr(sys, "orig_argv", ())  # the installer also runs on Pythons that lack it
)


class _Finder:
    """Patches a module when it is imported; importing it here would slow every process."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "pandas" and _IS_PROGRAM:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        if name not in _PATCHES or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        load = spec.loader.exec_module

        def load_and_patch(module):
            load(module)
            _PATCHES[name](module)

        spec.loader.exec_module = load_and_patch
        return spec


sys.meta_path.insert(0, _Finder)
if Path(__file__).with_name("p2pfleet").is_dir():  # tests/compat copies this file into a release
    _replace_missing_libraries()
