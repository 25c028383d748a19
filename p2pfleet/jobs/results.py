"""Users' pickles of earlier releases look for ``ErrorBound`` in a module below this one."""

import sys
from importlib import import_module

sys.modules[f"{__name__}.error_bound"] = import_module("p2pfleet.evidence.error_bound")
