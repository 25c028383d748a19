"""The lockdown: what a child gives up before it reads a model. Start reading here.

The problem
-----------
A model is a stranger's input to onnxruntime, a large native library. Assume that it can take over
the process that loads it.

The invariant
-------------
By the time a child reads a model, it can only compute, use its own memory, and talk to its node. No
code in that process can undo this. If a step fails, the child ends and the model stays unread.

Why the rule keeps it
---------------------
1. The child needs nothing more. It is forked from a server that has already loaded onnxruntime and
   has never read a model (``server.py``). The model and the inputs are mapped into it beforehand,
   and all descriptors but its channel are closed or lead nowhere (``child.py``).
2. :func:`lock_down` takes its steps in an order in which each is still allowed. First it gives up
   privileges and, where the kernel can enforce that, new executable memory and all files
   (Landlock). Landlock binds only the calling thread and its later threads, so the child's threads
   start next. Then come the limits on memory, descriptors and further threads. Last is the filter
   of system calls (``seccomp.py``). It binds every thread, cannot be removed, and allows no call
   that could undo an earlier step.
3. The layers overlap. Where the kernel allows it, the server has entered namespaces without
   network, files or other processes. So a hole in the filter alone opens no file.
4. None of this is assumed. At each start, real children try to escape (``self_test.py``). The
   result is the node's grade. If one succeeds, no stranger's model runs in this sandbox.

A child that was taken over can still compute a wrong answer, which is left to the quorum. It can
also reset its own CPU timer, so the node keeps a wall limit and kills it. A flaw in the kernel is
not protected against.
"""

from __future__ import annotations

import math
import os
import resource
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from . import landlock, seccomp
from .kernel import (
    PR_SET_DUMPABLE,
    PR_SET_MDWE,
    PR_SET_NO_NEW_PRIVS,
    PR_SET_PDEATHSIG,
    drop_bounding_set,
    drop_capabilities,
    has_capabilities,
    prctl,
)
from .syscalls import this_machine
from .terms import ChildLimits

NOBODY = 65534
_ADDRESS_SPACE_SLACK = 64 * 2**20
_STACK_BYTES = 8 * 2**20
_MDWE_REFUSE_EXEC_GAIN = 1
_AUTOGROUP_ATTEMPTS = 200
_STATUS = "/proc/self/status"


class LockDownFailed(Exception):
    """A lock that must hold does not; the model must not be touched."""


class Locks(NamedTuple):
    """What this kernel offers, found out once by the server."""

    seccomp: bool
    landlock: int
    mdwe: bool


def offered() -> Locks:
    """Which locks there are on this machine; nothing is locked yet."""
    return Locks(
        seccomp=this_machine() is not None and seccomp.available(),
        landlock=landlock.version(),
        mdwe=_knows_mdwe(),
    )


def drop_root() -> None:
    """In the server: go on as nobody, if it is root that runs the node and may do so."""
    if os.geteuid() != 0:
        return
    # While it still may; a user namespace begins with a full set again, and drops its own.
    drop_bounding_set()
    try:
        os.setgroups([])
        os.setresgid(NOBODY, NOBODY, NOBODY)
        os.setresuid(NOBODY, NOBODY, NOBODY)
    except OSError:
        # Root of a container that knows no other users: root has little to say there.
        return
    # The change made its own files in /proc root's; it has to write some of them.
    prctl(PR_SET_DUMPABLE, 1)


def die_with_parent(parent: int) -> None:
    """Be killed when the process ``parent`` ends; at once, if that has already happened."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)


class Memory:
    """How much memory this process has mapped, also once ``/proc`` is out of reach."""

    def __init__(self) -> None:
        self._status = os.open(_STATUS, os.O_RDONLY | os.O_CLOEXEC)

    def measure(self) -> tuple[int, int]:
        """Bytes of private writable memory, and of address space in all."""
        data = address_space = 0
        for line in os.pread(self._status, 16384, 0).splitlines():
            if line.startswith(b"VmData:"):
                data = int(line.split()[1]) * 1024
            elif line.startswith(b"VmSize:"):
                address_space = int(line.split()[1]) * 1024
        return data, address_space

    def fd_slots(self) -> int:
        """Return the size of the descriptor table, which is above every open descriptor."""
        found = os.pread(self._status, 16384, 0).partition(b"FDSize:")[2].split()
        return max(1024, int(found[0])) if found else os.sysconf("SC_OPEN_MAX")


def lock_down(
    terms: ChildLimits,
    server: int,
    memory: tuple[int, int],
    locks: Locks,
    *,
    filtered: bool = True,
    prepare: Callable[[], None] = lambda: None,
) -> None:
    """Everything a child gives up. Raises :class:`LockDownFailed`.

    ``memory``: what the server measured before the fork. ``filtered=False`` leaves out the limits
    and the filter of system calls, so that a self-test can look at the locks behind them; no model
    ever sees that. ``prepare`` is the last chance to start threads. It runs after the steps that
    affect only the calling thread and its descendants, and before those that affect all threads.
    """
    try:
        _give_up_rights(server, locks)
        if not filtered:
            return
        _stand_back(terms)
        prepare()
        _limit_resources(terms, *memory)
        _filter(terms)
    except OSError as error:
        raise LockDownFailed(error.strerror or str(error)) from error


def _give_up_rights(server: int, locks: Locks) -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGXCPU, signal.SIGPROF):
        signal.signal(number, signal.SIG_DFL)
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    if has_capabilities():
        drop_capabilities()
        if has_capabilities():
            raise LockDownFailed("privileges are left")
    if locks.mdwe:
        prctl(PR_SET_MDWE, _MDWE_REFUSE_EXEC_GAIN)
    # After the privileges: to give them up may make it forget what follows.
    prctl(PR_SET_DUMPABLE, 0)
    die_with_parent(server)
    if locks.landlock:
        landlock.forbid_everything(locks.landlock)


def _stand_back(terms: ChildLimits) -> None:
    os.setpriority(os.PRIO_PROCESS, 0, max(terms.nice, os.getpriority(os.PRIO_PROCESS, 0)))
    if terms.idle:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def _filter(terms: ChildLimits) -> None:
    machine = this_machine()
    if machine is None:
        raise LockDownFailed("there is no system call filter for this architecture")
    seccomp.install(seccomp.filter_program(machine, os.getpid(), merging=terms.image_bytes > 0))


def _knows_mdwe() -> bool:
    # Asking needs no more than the option's number (PR_GET_MDWE), and changes nothing.
    try:
        prctl(PR_SET_MDWE + 1, 0)
    except OSError:
        return False
    return True


def _limit_resources(terms: ChildLimits, data: int, address_space: int) -> None:
    page = resource.getpagesize()
    shared = sum(
        -(-size // page) * page
        for size in (
            terms.model_bytes,
            terms.weights_bytes,
            terms.image_bytes,
            terms.input_capacity,
            terms.output_capacity,
        )
    )
    # Private, writable memory: what the runtime holds already, and what the terms grant on top.
    _limit(resource.RLIMIT_DATA, data + terms.memory_bytes)
    # That does not count shared mappings; the address space does.
    _limit(
        resource.RLIMIT_AS,
        address_space + shared + terms.memory_bytes + _ADDRESS_SPACE_SLACK + page,
    )
    # It does not count the stack either.
    _limit(resource.RLIMIT_STACK, _STACK_BYTES)
    _limit(resource.RLIMIT_CORE, 0)
    _limit(resource.RLIMIT_FSIZE, 0)
    _limit(resource.RLIMIT_MEMLOCK, 0)
    _limit(resource.RLIMIT_MSGQUEUE, 0)
    # No further thread and no process. (Root is exempt; the filter is not.)
    _limit(resource.RLIMIT_NPROC, 0)
    # No new descriptor at all, not even in the place of one that was closed, so neither a file nor
    # a socket can be opened.
    _limit(resource.RLIMIT_NOFILE, 0)


def _limit(kind: int, value: int) -> None:
    hard = resource.getrlimit(kind)[1]
    if hard != resource.RLIM_INFINITY:
        value = min(value, hard)
    resource.setrlimit(kind, (value, value))


class LastInLine:
    """In the server: lets its whole session stand back, where sessions are what is scheduled.

    On desktop kernels niceness counts only among the processes of one session, unless the session
    as a whole is given one. Best effort: a kernel without such groups needs nothing.
    """

    def __init__(self) -> None:
        self._autogroup = -1
        with suppress(OSError):
            self._autogroup = os.open("/proc/self/autogroup", os.O_WRONLY | os.O_CLOEXEC)

    def stand_back(self) -> None:
        """From now on; the file was opened before, because ``/proc`` may be out of reach."""
        if self._autogroup >= 0:
            with suppress(OSError):
                # The kernel allows one such change in 0.1 s on the whole machine, and workers
                # start together.
                for _ in range(_AUTOGROUP_ATTEMPTS):
                    with suppress(BlockingIOError):
                        os.write(self._autogroup, b"19")
                        break
                    time.sleep(0.05)
            os.close(self._autogroup)
            self._autogroup = -1


class CpuBudget:
    """Ends the process by a signal once it has used so much more CPU time.

    The timer is exact to some milliseconds; the resource limit behind it only knows seconds. Both
    leave room for the next unit, so what finally bounds a child that was taken over is the wall
    limit, which the node keeps.
    """

    def __init__(self) -> None:
        self._soft = 0

    def start(self, cpu_ms: int) -> None:
        """From now on, ``cpu_ms`` of CPU time."""
        soft = math.ceil(time.process_time() + cpu_ms / 1000) + 1
        if soft != self._soft:
            self._soft = soft
            hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
            if hard != resource.RLIM_INFINITY:
                soft = min(soft, hard)
            resource.setrlimit(resource.RLIMIT_CPU, (soft, hard))
        signal.setitimer(signal.ITIMER_PROF, cpu_ms / 1000)

    def stop(self) -> None:
        """The unit is done."""
        signal.setitimer(signal.ITIMER_PROF, 0)
