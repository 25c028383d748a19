"""Fork testnet nodes from a process that has already imported the program.

The imports cost one to two seconds of CPU and 60 MB per node; a fork takes milliseconds and shares
that memory. Each node gets its own session, log and command line.

The server is ``python -m p2pfleet.local.fork_server DESCRIPTOR [MODULE...]``. It exits with its
parent; the nodes keep running.
"""

import contextlib
import gc
import importlib
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from typing import IO, Final

import msgspec
from setproctitle import getproctitle, setproctitle

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.installation.build import build_id
from p2pfleet.system import HAS_NAMESPACES, OTHER_NODES
from p2pfleet.system.processes import DETACHED

# -P: do not import from the working directory, where a numpy.py would shadow the package.
PROGRAM: Final = (sys.executable, "-P", "-m", "p2pfleet.cli.main")
# What `testnet node` and `run` need; the library loads most of itself only when it is used.
MODULES: Final = (
    "p2pfleet.node.app",
    "p2pfleet.cli.node.run",
    "p2pfleet.cli.dev.testnet",
    "p2pfleet.adapters.network.lifecycle",
    "libp2p",
    "libp2p.kad_dht.kad_dht",
    "libp2p.pubsub.gossipsub",
    "libp2p.pubsub.pubsub",
)
MAX_REQUEST_BYTES: Final = 2**20
_LOOK_EVERY_S = 0.01


class _Order(msgspec.Struct, frozen=True):
    """A request to run a command; its standard streams are sent with it as descriptors."""

    command: tuple[str, ...]
    folder: str
    environment: dict[str, str]


class _News(msgspec.Struct, frozen=True):
    """A report that a process has started or, with a ``code``, exited."""

    pid: int
    code: int | None = None


class ForkedProcess:
    """A forked node, with the part of the :class:`subprocess.Popen` interface that we use."""

    def __init__(self, starter: ForkServer, pid: int, stdin: IO[bytes] | None) -> None:
        self._starter = starter
        self.pid = pid
        self.stdin = stdin
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """The exit code, or ``None`` while it runs."""
        if self.returncode is None:
            self.returncode = self._starter.code_of(self.pid)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises :class:`subprocess.TimeoutExpired`."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("a node", timeout or 0.0)
            time.sleep(_LOOK_EVERY_S)
        return code

    def send_signal(self, number: int) -> None:
        """Signal it, unless it has ended."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """A handle on the fork server, which starts on first use.

    The server imports what a node needs, and ``modules``.
    """

    def __init__(self, modules: Sequence[str] = ()) -> None:
        self._modules = modules
        self._channel: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._codes: dict[int, int] = {}
        self._begun: list[int] = []
        self._lock = threading.Lock()

    def start(
        self,
        command: Sequence[str],
        output: int,
        *,
        errors: int | None = None,
        folder: str = ".",
        bound: bool = False,
    ) -> ForkedProcess | subprocess.Popen[bytes]:
        """Run ``command`` in a new session; on Linux, a p2pfleet command is forked.

        Args:
            command: The command line.
            output: The descriptor for its standard output.
            errors: The descriptor for its standard error; by default ``output``.
            folder: Its working directory.
            bound: Keep its standard input open while this process lives, instead of empty.

        Raises:
            P2pfleetError: The process cannot be started.
        """
        errors = output if errors is None else errors
        if tuple(command[: len(PROGRAM)]) != PROGRAM or not HAS_NAMESPACES:
            child = subprocess.Popen(
                command,
                stdin=subprocess.PIPE if bound else subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                cwd=folder,
                **DETACHED,
            )
            OTHER_NODES.add(child.pid)
            weakref.finalize(child, OTHER_NODES.discard, child.pid)
            return child
        order = _Order(tuple(command), os.path.abspath(folder), dict(os.environ))
        stdin: IO[bytes] | None = None
        if bound:
            reads, writes = os.pipe()
            stdin = os.fdopen(writes, "wb")
        else:
            reads = os.open(os.devnull, os.O_RDONLY)
        try:
            with self._lock:
                channel = self._connected()
                socket.send_fds(channel, [msgspec.json.encode(order)], [reads, output, errors])
                while not self._begun:
                    self._hear(channel)
                return ForkedProcess(self, self._begun.pop(), stdin)
        except OSError as error:
            raise P2pfleetError(
                f"No node can be started: {error.strerror or error}.",
                "This machine may have no memory left, or too many processes.",
            ) from error
        finally:
            os.close(reads)

    def code_of(self, pid: int) -> int | None:
        """Return the exit code, ``None`` while it runs, or -SIGKILL if the server is gone."""
        with self._lock:
            if self._channel is None:
                return -signal.SIGKILL
            try:
                while pid not in self._codes and select.select([self._channel], [], [], 0)[0]:
                    self._hear(self._channel)
            except OSError:
                return -signal.SIGKILL
            return self._codes.get(pid)

    def close(self) -> None:
        """Stop the server; the processes that it forked keep running."""
        with self._lock:
            if self._channel is not None:
                self._channel.close()
                self._channel = None
            if self._process is not None:
                self._process.wait()
                OTHER_NODES.discard(self._process.pid)
                self._process = None

    def _connected(self) -> socket.socket:
        if self._channel is None:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                number = theirs.fileno()
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__, str(number), *self._modules],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[number],
                    env={
                        **os.environ,
                        "OPENBLAS_NUM_THREADS": "1",
                    },  # threads do not survive a fork
                    start_new_session=True,
                )
            OTHER_NODES.add(self._process.pid)
            self._channel = ours
        return self._channel

    def _hear(self, channel: socket.socket) -> None:
        data = channel.recv(256)
        if not data:
            raise OSError("the fork server has ended")
        news = msgspec.json.decode(data, type=_News)
        if news.code is None:
            self._codes.pop(news.pid, None)  # process ids are reused
            self._begun.append(news.pid)
        else:
            self._codes[news.pid] = news.code


# ---- inside the server -----------------------------------------------------------------------


def _serve(channel: socket.socket) -> _Order | None:
    """Fork on each request until the channel closes. In a child, return its request."""
    woken, wakes = os.pipe()
    os.set_blocking(wakes, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
    while True:
        ready, _, _ = select.select([channel.fileno(), woken], [], [])
        if woken in ready:
            os.read(woken, 4096)
            _reap(channel)
        if channel.fileno() not in ready:
            continue
        data, descriptors, _, _ = socket.recv_fds(channel, MAX_REQUEST_BYTES, 3)
        if not data:
            return None
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for number in (woken, wakes, channel.detach()):
                os.close(number)
            for place, number in enumerate(descriptors):
                os.dup2(number, place)
                os.close(number)
            return msgspec.json.decode(data, type=_Order)
        for number in descriptors:
            os.close(number)
        channel.send(msgspec.json.encode(_News(pid)))


def _reap(channel: socket.socket) -> None:
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            news = _News(ended[0], os.waitstatus_to_exitcode(ended[1]))
            with contextlib.suppress(OSError):  # the parent has closed the channel
                channel.send(msgspec.json.encode(news))


def _become(order: _Order) -> None:
    """Give a forked child the title, session, folder and environment of its request."""
    setproctitle(" ".join(order.command))  # first: it overwrites the environment
    os.setsid()
    os.chdir(order.folder)
    _put(order.environment)
    tempfile.tempdir = None  # cached from the server's TMPDIR
    sys.argv = ["p2pfleet", *order.command[len(PROGRAM) :]]


def _put(environment: Mapping[str, str]) -> None:
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)


def main() -> None:
    """Import the modules, then serve fork requests."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    getproctitle()  # locates the title's memory before the environment is moved
    gc.disable()
    with contextlib.suppress(ImportError, AttributeError):
        # dnspython would import an HTTP client for DNS over HTTPS, which nodes do not use.
        importlib.import_module("dns._features").force("doh", False)
    from p2pfleet.adapters.network.lazy_imports import AUTOTLS_IMPORTS, postponed

    for name in (*MODULES, *sys.argv[2:]):
        with postponed(*AUTOTLS_IMPORTS):
            importlib.import_module(name)
    build_id()  # of the code that was just imported; the nodes inherit it
    gc.freeze()  # the collector would write into every page that is shared
    gc.enable()
    order = _serve(socket.socket(fileno=int(sys.argv[1])))
    if order is None:
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _become(order)
    runpy.run_module(PROGRAM[-1], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
