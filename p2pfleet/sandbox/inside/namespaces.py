"""Isolate the fork server in network, process, mount and user namespaces.

It uses all of them, none, or all but the ``network`` namespace, which clusters often forbid. Some
systems allow a new user namespace but deny everything in it, so :func:`probe` tries the steps in a
disposable fork before :func:`enter` takes them.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from .kernel import PR_SET_NO_NEW_PRIVS, PR_SET_PDEATHSIG, call, detach, mount, prctl, unshare
from .kernel import drop_capabilities as _drop_capabilities
from .terms import EXIT_SHORTAGE, is_shortage, was_cut_short

_NEW = {
    "cgroup": 0x02000000,
    "uts": 0x04000000,
    "ipc": 0x08000000,
    "user": 0x10000000,
    "pid": 0x20000000,
    "net": 0x40000000,
    "mnt": 0x00020000,
}
_RDONLY, _NOSUID, _NODEV, _NOEXEC, _REMOUNT = 0x1, 0x2, 0x4, 0x8, 0x20
_REC, _PRIVATE = 0x4000, 0x40000
# Any folder will do for the empty root to lie over; this one was there a moment ago.
_MOUNT_POINT = b"/proc"
_SIOCGIFFLAGS, _IFF_UP = 0x8913, 1
_HOST_NAME = "volunteer"


class Denied(Exception):
    """This machine does not allow one of the steps."""

    def __init__(self, step: str, reason: str) -> None:
        super().__init__(f"{step}: {reason}")
        self.step = step
        self.reason = reason


def probe(network: bool) -> Denied | None:
    """Try it in a process of its own; ``None`` if it works. Raises OSError if cut short."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(reader)
            enter(network, before_the_root_is_gone=lambda: None, outer=end_with)
            os.write(writer, b"\0")
        except Denied as denied:
            os.write(writer, f"{denied.step}\0{denied.reason}".encode())
        except Exception as error:
            os._exit(EXIT_SHORTAGE if is_shortage(error) else 1)
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        said = pipe.read(4096)
    if was_cut_short(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])):
        raise TimeoutError("the trial of namespaces was cut short")
    if said == b"\0":
        return None
    step, _, reason = said.decode(errors="replace").partition("\0")
    return Denied(step or "an unknown step", reason or "the attempt ended with no output")


def enter(
    network: bool, before_the_root_is_gone: Callable[[], None], outer: Callable[[int], NoReturn]
) -> None:
    """Become the first process of new namespaces, with an empty root and without privileges.

    Returns in that process only. The one that called stays behind to wait for it, which
    ``outer`` (given its process id) does; each of the two ends with the other. Raises
    :class:`Denied`, in the process that met the refusal.
    """
    uid, gid = os.geteuid(), os.getegid()
    parent = os.getppid()
    with _step("unshare"):
        unshare(sum(flag for name, flag in _NEW.items() if network or name != "net"))
    with _step("setgroups"):
        Path("/proc/self/setgroups").write_text("deny")
    with _step("uid_map"):
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
    with _step("gid_map"):
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    # New credentials have cancelled it.
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)
    alive, held_by_outer = os.pipe()
    with _step("fork"):
        inner = os.fork()
    if inner:
        os.close(alive)
        outer(inner)
    os.close(held_by_outer)
    _die_with(alive)
    before_the_root_is_gone()
    _empty_root()
    # A service manager may forbid it; the filter lets no child ask for the name anyway.
    with suppress(OSError):
        socket.sethostname(_HOST_NAME)
    with _step("capset"):
        prctl(PR_SET_NO_NEW_PRIVS, 1)
        _drop_capabilities()
    # Giving up privileges may have cancelled it once more.
    _die_with(alive)
    os.close(alive)


def end_with(inner: int) -> NoReturn:
    """Wait for the first process of the namespaces, and pass on how it ended."""
    code = os.waitstatus_to_exitcode(os.waitpid(inner, 0)[1])
    os._exit(EXIT_SHORTAGE if was_cut_short(code) else code & 0x7F)


def _die_with(alive: int) -> None:
    """Be killed when the outer process ends; it shows by the end of the pipe ``alive``.

    To ask for the parent's number would not tell: from in here the parent is nobody.
    """
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if select.select([alive], [], [], 0)[0]:
        os._exit(0)


def _empty_root() -> None:
    with _step("mount"):
        mount(None, b"/", None, _REC | _PRIVATE, b"")
        flags = _NOSUID | _NODEV | _NOEXEC
        mount(b"tmpfs", _MOUNT_POINT, b"tmpfs", flags, b"size=4k,nr_inodes=1,mode=0555")
        os.chdir(_MOUNT_POINT)
    with _step("pivot_root"):
        _pivot_root(b".")
        detach(b".")
        os.chdir("/")
    with _step("remount"):
        mount(None, b"/", None, _REMOUNT | _RDONLY | flags, b"")


def _pivot_root(path: bytes) -> None:
    buffer = ctypes.create_string_buffer(path)
    call("pivot_root", ctypes.addressof(buffer), ctypes.addressof(buffer))


@contextmanager
def _step(name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if is_shortage(error):
            raise
        raise Denied(name, error.strerror or str(error)) from error


def look_around(network: bool) -> list[tuple[str, bool, str]]:
    """Check the isolation from within: each look's name, whether it held, and what was seen."""
    findings = []
    looks: dict[str, Callable[[], tuple[bool, str]]] = {
        "own processes": _is_first,
        "empty root": _sees_nothing,
        "no network": _sees_no_network,
        "read-only": _cannot_write,
    }
    if not network:
        del looks["no network"]
    for name, look in looks.items():
        try:
            held, detail = look()
        except OSError as error:
            if is_shortage(error):
                raise
            held, detail = False, error.strerror or str(error)
        findings.append((name, held, detail[:300]))
    return findings


def _is_first() -> tuple[bool, str]:
    return os.getpid() == 1, f"is process {os.getpid()} of its own"


def _sees_nothing() -> tuple[bool, str]:
    names = os.listdir("/")
    return not names, f"sees {', '.join(names) or 'nothing'} in /"


def _sees_no_network() -> tuple[bool, str]:
    names = [name for _, name in socket.if_nameindex()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outward:
        # Loaded tunnel modules put a device such as tunl0 into every new namespace. It is down.
        for name in names:
            if fcntl.ioctl(outward, _SIOCGIFFLAGS, name.encode().ljust(40, b"\0"))[16] & _IFF_UP:
                return False, f"{name} is up"
        try:
            outward.connect(("127.0.0.1", 9))
        except OSError as error:
            return True, f"{', '.join(names)} only; loopback: {error.strerror}"
    return False, "reaches the loopback network"


def _cannot_write() -> tuple[bool, str]:
    try:
        os.close(os.open("/planted", os.O_WRONLY | os.O_CREAT))
    except OSError as error:
        return True, error.strerror or str(error)
    return False, "can create a file"
