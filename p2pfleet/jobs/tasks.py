"""Users' pickles of earlier releases look for ``Recording`` in a module below this one."""

import sys
from importlib import import_module

sys.modules[f"{__name__}.sound"] = import_module("p2pfleet.tasks.sound")
sys.modules[f"{__name__}.sound.recordings"] = import_module("p2pfleet.tasks.sound.recordings")
