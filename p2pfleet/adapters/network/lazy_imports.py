"""Defer or replace the imports of libp2p that a node does not use."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

# libp2p's automatic certificates, which nothing here uses, import two HTTP clients: a quarter of
# the time that a node takes to start, and 11 MB.
AUTOTLS_IMPORTS = ("httpx", "requests")
# These have no wheels for Python 3.14. libp2p takes these classes from them, for secp256k1 keys and
# for its own UPnP. Peers must have Ed25519 keys, and nat/gateway.py speaks UPnP.
_UNUSED = {"coincurve": ("PrivateKey", "PublicKey"), "miniupnpc": ("UPnP",)}


def replace_missing_libraries() -> None:
    """Let libp2p be imported without the libraries that it needs only for unused features."""
    for name, classes in _UNUSED.items():
        if name not in sys.modules and find_spec(name) is None:
            module = sys.modules[name] = module_from_spec(ModuleSpec(name, None))
            vars(module).update(dict.fromkeys(classes, _Unavailable))


class _Unavailable:
    def __init__(self, *arguments: object) -> None:
        raise ValueError("secp256k1 keys and libp2p's UPnP need packages that are not installed")


def before_import(name: str, prepare: Callable[[], None]) -> None:
    """Call ``prepare`` when any module first imports ``name``, or now if one already has."""
    if name in sys.modules:
        prepare()
    else:
        sys.meta_path.insert(0, _Finder(name, prepare))


class _Finder:
    def __init__(self, name: str, prepare: Callable[[], None]) -> None:
        self._name, self._prepare = name, prepare

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname == self._name:
            self._prepare()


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
