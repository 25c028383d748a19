"""The fork server: a warm, single-threaded interpreter that forks one child per job.

It reads only the node's requests, never a model. When the control channel closes, it kills all
children and exits; if it is killed, the kernel kills them.

With namespaces, it is their first process and the process that the node started waits for it.
"""

from __future__ import annotations

import array  # noqa: F401 - socket.send_fds imports it, when no file can be opened any more
import fcntl
import gc
import os
import platform
import select
import signal
import socket
from collections import OrderedDict
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import msgpack
import onnxruntime

from . import child, namespaces
from .child import Origin
from .kernel import (
    PR_SET_NO_NEW_PRIVS,
    drop_capabilities,
    pidfd_open,
    pidfd_send_signal,
    prctl,
)
from .lockdown import (
    LastInLine,
    LockDownFailed,
    Locks,
    Memory,
    die_with_parent,
    drop_root,
    offered,
)
from .self_test import SelfTest
from .terms import (
    EXIT_MEMORY,
    EXIT_SHORTAGE,
    EXIT_UNLOCKED,
    MAX_WEIGHT_FILES,
    ChildLimits,
    is_shortage,
)
from .warm import warm_up

_MAX_ORDER_BYTES = 4096
_REMEMBERED_EXITS = 1024


def main(control_fd: str, use_namespaces: str, *flags: str) -> None:
    """Warm up, lock up, say so, and obey until the node is gone.

    Args:
        control_fd: The socket to the node.
        use_namespaces: ``yes``, ``no``, ``except-network``, or ``probe``: those that are allowed.
        flags: ``self_test`` to try to escape first and report the results; ``idle`` if children
            are to compute only where the machine has nothing else to do.
    """
    try:
        _serve(control_fd, use_namespaces, flags)
    except Exception as error:
        if not is_shortage(error):
            raise
        os.write(2, (str(error) or "out of memory").encode())
        os._exit(EXIT_SHORTAGE)


def _serve(control_fd: str, use_namespaces: str, flags: tuple[str, ...]) -> None:
    node = os.getppid()
    warm_up()
    threads = len(list(Path("/proc/self/task").iterdir()))
    if threads != 1:
        raise RuntimeError(f"{threads} threads run after the warm-up, forking needs exactly one")
    null_fd = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    # The node made it for this process alone: once removed, nothing can be put into it.
    with suppress(OSError):
        Path.cwd().rmdir()
    last_in_line = LastInLine() if "idle" in flags else None
    drop_root()
    die_with_parent(node)
    locks = offered()
    gc.collect()
    gc.freeze()
    control = socket.socket(fileno=int(control_fd))
    denied, network = None, use_namespaces != "except-network"
    if use_namespaces == "probe":
        denied = namespaces.probe(network)
        if denied is not None and denied.step == "unshare" and not namespaces.probe(network=False):
            denied, network = None, False
    elif use_namespaces == "no":
        denied = namespaces.Denied("", "not asked for")
    memory: list[Memory] = []
    if denied is None:
        namespaces.enter(
            network,
            before_the_root_is_gone=lambda: memory.append(Memory()),
            outer=lambda inner: _wait_for(inner, control),
        )
    else:
        memory.append(Memory())
        prctl(PR_SET_NO_NEW_PRIVS, 1)
        drop_capabilities()
        die_with_parent(node)
    server = _Server(control, null_fd, memory[0], locks)
    findings = _findings(server, denied, network) if "self_test" in flags else {}
    if last_in_line is not None:
        last_in_line.stand_back()
    server.run(findings)


def _wait_for(inner: int, control: socket.socket) -> NoReturn:
    """The life of the process that stays outside: to end when the server ends."""
    control.close()
    drop_capabilities()
    namespaces.end_with(inner)


def _findings(server: _Server, denied: namespaces.Denied | None, network: bool) -> dict[str, Any]:
    """What the self-test showed, for ``grading.ProbeReport`` in the node."""
    locks = server.locks
    test = SelfTest(server.origin)
    return {
        "machine": platform.machine(),
        "seccomp": locks.seccomp,
        "landlock": locks.landlock,
        "mdwe": locks.mdwe,
        "denied": [] if denied is None else [denied.step, denied.reason],
        "isolation": [] if denied is not None else namespaces.look_around(network),
        "network_denied": not network,
        "escapes": test.escapes() if locks.seccomp else [],
        "second_lock": test.second_lock(),
        "numeric_class": test.numeric_class() if locks.seccomp else b"",
        "onnxruntime": onnxruntime.__version__,
    }


class _Handle:
    """Names a process for the node, to which an id of this namespace means nothing.

    ``for_node`` is a pidfd, or else the pipe that ``system/descriptors.py`` describes.
    """

    def __init__(self, pid: int) -> None:
        self._writer: int | None = None
        if _has_pidfds():
            self.for_node = pidfd_open(pid)
        else:
            self.for_node, self._writer = os.pipe()
            fcntl.fcntl(self.for_node, fcntl.F_SETOWN, pid)

    def close(self) -> None:
        """Tell the node that the process has ended."""
        if self._writer is not None:
            # Closing is not enough: a child that was just forked still has a copy.
            with suppress(BrokenPipeError):
                os.write(self._writer, b"\0")
            os.close(self._writer)


@cache
def _has_pidfds() -> bool:
    with suppress(OSError), ExitStack() as stack:
        stack.callback(os.close, pidfd := pidfd_open(os.getpid()))
        pidfd_send_signal(pidfd, 0)
        return True
    return False


class _Server:
    def __init__(self, control: socket.socket, null_fd: int, memory: Memory, locks: Locks) -> None:
        self.locks = locks
        self._control = control
        self._null_fd = null_fd
        self._memory = memory
        self._children: dict[int, tuple[int, _Handle]] = {}  # by process id, with the node's number
        self._exits: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def origin(self) -> Origin:
        """What a child that is forked now has to know."""
        memory = self._memory
        return Origin(os.getpid(), self._null_fd, memory.measure(), self.locks, memory.fd_slots())

    def run(self, findings: dict[str, Any]) -> None:
        signalled, wakeup = os.pipe2(os.O_NONBLOCK)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        poll = select.poll()
        for fd in (signalled, self._control.fileno()):
            poll.register(fd, select.POLLIN)
        with suppress(OSError):
            self._hand_over([0, "ready", findings], _Handle(os.getpid()))
            while True:
                ready = [fd for fd, _ in poll.poll()]
                if signalled in ready:
                    os.read(signalled, 4096)
                    self._reap()
                if self._control.fileno() in ready and not self._obey():
                    break
        self._end()

    def _hand_over(self, message: list[Any], handle: _Handle) -> None:
        self._answer(message, [handle.for_node])
        os.close(handle.for_node)

    def _obey(self) -> bool:
        """Carry out one order; ``False`` when the node has hung up."""
        data, fds, _, _ = socket.recv_fds(self._control, _MAX_ORDER_BYTES, MAX_WEIGHT_FILES + 8)
        if not data:
            return False
        number, order, *rest = msgpack.unpackb(data)
        if order == "fork":
            self._fork(number, rest[0], ChildLimits(*rest[1]), fds)
        elif order == "exit":
            self._tell_exit(number, rest[0])
        else:
            raise AssertionError(order)
        return True

    def _fork(self, number: int, name: int, terms: ChildLimits, fds: list[int]) -> None:
        origin = self.origin()
        try:
            pid = os.fork()
            if pid == 0:
                self._become_child(terms, origin, fds)
            try:
                handle = _Handle(pid)
            except OSError:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                raise
        except OSError as error:
            self._answer([number, "failed", error.strerror or str(error)])
            return
        finally:
            for fd in fds:
                os.close(fd)
        self._children[pid] = name, handle
        self._hand_over([number, "forked"], handle)

    def _become_child(self, terms: ChildLimits, origin: Origin, fds: list[int]) -> None:
        status = 70
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            child.live(terms, origin, tuple(fds))
            status = 0
        except MemoryError:
            status = EXIT_MEMORY
        except LockDownFailed:
            status = EXIT_UNLOCKED
        finally:
            # Whatever happened: a child must never come back into the server's loop.
            os._exit(status)

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                name, handle = self._children.pop(ended.si_pid)
                handle.close()  # before the process id can be used again
                os.waitpid(ended.si_pid, 0)
                self._exits[name] = (ended.si_code, ended.si_status)
                if len(self._exits) > _REMEMBERED_EXITS:
                    self._exits.popitem(last=False)

    def _tell_exit(self, number: int, name: int) -> None:
        self._reap()
        if name in self._exits:
            self._answer([number, "exit", *self._exits.pop(name)])
        else:
            self._answer([number, "running"])

    def _answer(self, message: list[Any], fds: list[int] | None = None) -> None:
        socket.send_fds(self._control, [msgpack.packb(message)], fds or [])

    def _end(self) -> None:
        for pid in self._children:
            os.kill(pid, signal.SIGKILL)
        for pid, (_, handle) in self._children.items():
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            handle.close()
            os.waitpid(pid, 0)
        os._exit(0)
