"""An unconfined child: serve over standard input and output, with no Linux features.

Each message has a 4-byte big-endian length prefix; a large payload follows as raw bytes. The first
is ``["probe", b""]``, which asks for this machine's numeric class, or ``["job", size, terms]`` with
the model. ``["weights", size]`` with the weights may precede the job. In the mode ``device``, a
probe asks for the devices of PyTorch instead.

A separate thread reads, so the child exits as soon as its node is gone, even while computing.
"""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack

from .terms import EXIT_MEMORY, HEAD_BYTES, ChildLimits

_STACK_BYTES = 8 * 2**20


def main(mode: str = "", *arguments: str) -> None:
    """Answer until the node closes its end. Only the default mode imports onnxruntime."""
    limits = _Limits()
    channel = _PipeChannel(limits)
    status = 1
    try:
        _MODES[mode](channel, limits, *arguments)
        status = 0
    except MemoryError:
        status = EXIT_MEMORY
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        # Not the usual way out, which waits for the thread that reads.
        os._exit(status)


def _work(channel: _PipeChannel, limits: _Limits) -> None:
    # Imported once the channel has taken standard output, where a library might print.
    import onnxruntime

    from .generation.native import load
    from .numeric import numeric_class
    from .serving import serve
    from .warm import warm_up

    request, weights = channel.receive(), None
    if request[0] == "probe":
        channel.write(msgpack.packb([numeric_class(), onnxruntime.__version__]))
        return
    if request[0] == "weights":
        request, weights = channel.receive(), request[1][0]
    channel.model, terms = request[1][0], ChildLimits(*request[2])
    warm_up()
    limits.begin(terms)
    # The model lies in private memory here, once as it came and once as it is read.
    limits.grant(2 * len(channel.model))
    serve(channel, limits, terms, lambda: load(channel.model, terms, weights))


def _work_remotely(channel: _PipeChannel, limits: _Limits) -> None:
    modules: dict[str, Any] = sys.modules
    modules["onnxruntime"] = None  # makes importing it an error

    from .serving import serve_remote

    request = channel.receive()
    channel.model, terms = request[1][0], ChildLimits(*request[2])
    limits.begin(terms)
    limits.grant(len(channel.model))
    serve_remote(channel, limits, terms)


def _work_on_device(channel: _PipeChannel, limits: _Limits, name: str) -> None:
    from .device.hardware import VERSION, Device, find_devices
    from .device.loading import load
    from .serving import serve

    request, weights = channel.receive(), []
    if request[0] == "probe":
        channel.write(msgpack.packb([VERSION, *find_devices(name)]))
        return
    if request[0] == "weights":
        request, weights = channel.receive(), request[1]
    channel.model, terms = request[1][0], ChildLimits(*request[2])
    limits.begin(terms, limit_memory=False)  # a driver reserves far more than it uses

    def uploaded() -> Any:
        return load(channel.model, terms, weights.pop() if weights else None, Device(name))

    serve(channel, limits, terms, uploaded)


_MODES: dict[str, Callable[..., None]] = {
    "": _work, "remote": _work_remotely, "device": _work_on_device,
}  # fmt: skip


class _PipeChannel:
    """The two pipes. Nothing else in the process can write to them by accident."""

    def __init__(self, limits: _Limits) -> None:
        self._requests = os.fdopen(os.dup(0), "rb")
        self._replies = os.dup(1)
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, 0)
        os.dup2(null, 1)
        self._queue: queue.SimpleQueue[list[Any]] = queue.SimpleQueue()
        self._limits = limits
        self._input_bytes = 0
        self.model = self._output = memoryview(b"")
        threading.Thread(target=self._read, daemon=True).start()

    def receive(self) -> list[Any]:
        return self._queue.get()

    def output(self, size: int) -> memoryview:
        self._limits.grant(self._input_bytes + size)
        self._output = memoryview(bytearray(size))
        return self._output

    def write(self, message: bytes) -> None:
        output, self._output = self._output, memoryview(b"")
        for view in (memoryview(len(message).to_bytes(HEAD_BYTES, "big") + message), output):
            sent = 0
            while sent < len(view):
                sent += os.write(self._replies, view[sent : sent + 2**20])

    def forget_model(self) -> None:
        self.model.release()

    def _read(self) -> None:
        status = 0
        try:
            while True:
                size = int.from_bytes(self._exactly(HEAD_BYTES), "big")
                request = msgpack.unpackb(self._exactly(size))
                large = isinstance(request[1], int)
                self._input_bytes = request[1] if large else size
                self._limits.grant(self._input_bytes)
                if large:
                    request[1] = [self._exactly(request[1])]
                self._queue.put(request)
        except EOFError:
            pass
        except MemoryError:
            status = EXIT_MEMORY
        finally:
            os._exit(status)

    def _exactly(self, size: int) -> memoryview:
        view = data = memoryview(bytearray(size))
        while view:
            count = self._requests.readinto(view)
            if not count:
                raise EOFError
            view = view[count:]
        return data


class _Limits:
    """What the system can limit for a process: memory on Linux, CPU time on any Unix."""

    def __init__(self) -> None:
        self._memory = 0

    def begin(self, terms: ChildLimits, limit_memory: bool = True) -> None:
        """Count from the private memory that the warm runtime holds now, and lower the priority."""
        if sys.platform != "win32":  # there the node lowers it
            os.nice(terms.nice)
            for number in (signal.SIGXCPU, signal.SIGPROF):
                signal.signal(number, signal.SIG_DFL)
        if sys.platform == "linux":
            if terms.idle and os.getsid(0) == os.getpid():
                from .lockdown import LastInLine

                LastInLine().stand_back()
        if sys.platform == "linux" and limit_memory:
            with suppress(OSError):
                for line in Path("/proc/self/status").read_text().splitlines():
                    if line.startswith("VmData:"):
                        self._memory = int(line.split()[1]) * 1024 + terms.memory_bytes
                        self._memory += (terms.threads - 1) * _STACK_BYTES

    def grant(self, extra: int) -> None:
        """Allow ``extra`` bytes more than the job may take: for a bundle or the model itself."""
        if sys.platform == "linux" and self._memory:
            import resource

            hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
            value = self._memory + extra
            if hard != resource.RLIM_INFINITY:
                value = min(value, hard)
            resource.setrlimit(resource.RLIMIT_DATA, (value, hard))

    def start(self, cpu_ms: int) -> None:
        if sys.platform != "win32":
            signal.setitimer(signal.ITIMER_PROF, cpu_ms / 1000)

    def stop(self) -> None:
        self.start(0)
