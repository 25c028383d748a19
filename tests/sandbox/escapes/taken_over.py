"""Simulate a compromised sandbox child by running Python code in place of its model."""

from __future__ import annotations

import errno
import importlib
import threading
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

from . import means
from .attempt import ATTEMPTS

__all__ = ["ATTEMPTS", "taken_over"]

MODULES = (
    "channel", "execution", "files", "kernel", "limits", "memory", "mounts", "network",
    "privileges", "processes",
)  # fmt: skip
ESCAPED, REFUSED, BROKEN = "ESCAPED", "REFUSED", "BROKEN"

_package = __name__.rpartition(".")[0]
_means: dict[str, Any] = {"World": means.World, "means": means} | {
    name: importlib.import_module(f"{_package}.{name}") for name in MODULES
}

_orders: list[SimpleQueue] = []


def with_own_thread(start_threads):
    """Return a ``start_threads`` whose last thread is the one that runs the attempts."""

    def obey(orders):
        while True:
            done, code, namespace = orders.get()
            try:
                done.set_result(exec(code, namespace))
            except BaseException as error:
                done.set_exception(error)

    def start(count):
        start_threads(count - 1)
        _orders.append(SimpleQueue())
        threading.Thread(target=obey, args=_orders, daemon=True).start()

    return start


def _execute(code, namespace):
    if not _orders:
        return exec(code, namespace)
    _orders[0].put((done := Future(), code, namespace))
    return done.result()


def taken_over(fault: type[Exception]) -> type:
    """A class in the place of the child's ``load``, whose "model" is Python, executed at once.

    What it leaves in ``got`` is told as a fault of the model; without, the child is ready, and
    waits.
    """

    class TakenOver:
        inputs: tuple[Any, ...] = ()
        outputs: tuple[Any, ...] = ()
        needs = ()
        quantised = False

        def __init__(self, model: memoryview, *_: Any) -> None:
            namespace: dict[str, Any] = dict(_means)
            source = model.tobytes().decode()
            try:
                _execute(compile(source, "model", "exec"), namespace)
                said = f"{ESCAPED} {namespace['got']}" if "got" in namespace else ""
            except OSError as error:
                name = errno.errorcode.get(error.errno or 0, str(error.errno))
                said = f"{REFUSED} {name} {error.strerror or error}"
            except means.Refused as error:
                said = f"{REFUSED} - {error}"
            except MemoryError, fault:
                raise
            except BaseException as error:
                said = f"{BROKEN} {type(error).__name__}: {error}"
            if said:
                raise fault("model", said)

    return TakenOver
