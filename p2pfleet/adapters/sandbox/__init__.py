"""Run untrusted models in child processes; implements ``Sandbox`` and ``SandboxJob``.

    node --- control channel ---> fork server (warm onnxruntime, one thread)
      |                             | forks
      +--- channel, arena --------> child: one job's model

Where possible the server runs in its own namespaces, without network, files or other processes.
Each child locks itself down irreversibly before reading its model. A self-test at start-up sets the
sandbox's grade (``grading``). ``inside`` holds the code of the server and its children.

The node never parses a model; it passes the bytes in a sealed memfd. Small bundles travel in
messages, large ones through a shared-memory arena. Children are killed through pidfds.

Without a working Linux sandbox, only the user's own models run, in ordinary processes
(``unconfined``). ``open_executors`` chooses.
"""

from p2pfleet.adapters.sandbox.config import SandboxConfig
from p2pfleet.adapters.sandbox.pool import SandboxPool, open_sandbox
from p2pfleet.adapters.sandbox.selector import SandboxSelector, open_executors

__all__ = ["SandboxConfig", "SandboxPool", "SandboxSelector", "open_executors", "open_sandbox"]
