"""Entry point of the fork server and of unconfined children.

    python -I -S -B boot.py MODULE[,ARGUMENT...] PATH...

It calls ``main`` of the module. The interpreter has no ``site``, so the library folders follow.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from types import ModuleType


def main() -> None:
    """Load the package beside this file under a name of its own, and run the module."""
    if sys.byteorder != "little":
        raise RuntimeError("bundles are little-endian, this machine is not")
    module, *arguments = sys.argv[1].split(",")
    here = str(Path(__file__).resolve().parent)
    # Without -I, as for a GPU, the modules beside this file would hide libraries of their names.
    sys.path[:] = [*(one for one in sys.path if one != here), *sys.argv[2:]]
    # By path, because importing it as part of p2pfleet would pull in the node's code.
    package = sys.modules["p2pfleet_inside"] = ModuleType("p2pfleet_inside")
    package.__path__ = [here]
    importlib.import_module(f"p2pfleet_inside.{module}").main(*arguments)


if __name__ == "__main__":
    main()
