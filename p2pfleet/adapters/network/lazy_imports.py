"""Defer module imports until first use."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any

# libp2p's automatic certificates, which nothing here uses, import two HTTP clients: a quarter of
# the time that a node takes to start, and 11 MB.
AUTOTLS_IMPORTS = ("httpx", "requests")


@contextmanager
def postponed(*names: str) -> Iterator[None]:
    """Inside the block, ``import name`` defers loading until an attribute is first used.

    This is for modules that a library imports at its top and rarely needs. It saves nothing for
    ``from name import``.
    """
    held = {name: _LazyModule(name) for name in names if name not in sys.modules}
    sys.modules.update(held)
    try:
        yield
    finally:
        for name, module in held.items():
            if sys.modules.get(name) is module:
                del sys.modules[name]


class _LazyModule(ModuleType):
    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # what the import system asks
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(import_module(self.__name__), name)
