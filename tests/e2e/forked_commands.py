"""Let the tests' fork server also start commands in emulated hosts, and the tests' own programs.

``local.py`` has the server import this module. Such a command arrives as ``p2pfleet
--wrapped SETTINGS ARGUMENT...``, where ``SETTINGS`` is JSON with these keys:

* ``variables``: additions to the environment
* ``namespace``: the path of a network namespace to enter, or null
* ``module``: what to run in place of the command line, or null
"""

import json
import runpy
import sys
from pathlib import Path

from msgspec.structs import replace

from p2pfleet.testnet.netns import kernel

_server = sys.modules["__main__"]
_become = _server._become


def _unwrap(order):
    words = order.command[len(_server.PROGRAM) :]
    if words[:1] != ("--wrapped",):
        return _become(order)
    settings = json.loads(words[1])
    if settings["namespace"]:
        with Path(settings["namespace"]).open("rb") as namespace:
            kernel.enter(namespace.fileno())
    environment = order.environment | settings["variables"]
    _become(replace(order, command=(*_server.PROGRAM, *words[2:]), environment=environment))
    if settings["module"]:
        runpy.run_module(settings["module"], run_name="__main__", alter_sys=True)
        sys.exit()
    return None


_server._become = _unwrap
