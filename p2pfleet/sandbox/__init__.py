"""Run untrusted models in child processes; implements ``Sandbox`` and ``SandboxJob``.

    node --- control channel ---> fork server (warm onnxruntime, one thread)
      |                             | forks
      +--- channel, arena --------> child: one job's model

Where possible the server runs in its own namespaces, without network, files or other processes.
Each child locks itself down irreversibly before reading its model. A self-test at start-up sets the
sandbox's grade (``grading``). ``inside`` holds the code of the server and its children.

The node never parses a model; it passes the bytes in a read-only memfd. Small bundles travel in
messages, large ones through a shared-memory arena. Children are killed through pidfds, if any.

Without a working Linux sandbox, only own and trusted models run, in ordinary processes
(``unconfined``); others are only admitted for browser tabs (``reader``). One handle (``job``)
drives all kinds of children. ``selector`` chooses.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfleet.sandbox.config import SandboxConfig
    from p2pfleet.sandbox.pool import SandboxPool, open_sandbox
    from p2pfleet.sandbox.selector import open_executors

__all__ = ["SandboxConfig", "SandboxPool", "open_executors", "open_sandbox"]


def __getattr__(name: str) -> Any:
    """Import on first use: commands that need only a reader of ``inside`` must not load trio."""
    if name not in __all__:
        raise AttributeError(name)
    return getattr(import_module(f"{__name__}.selector"), name)
