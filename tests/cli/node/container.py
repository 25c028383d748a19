"""Run a command with a container's restrictions: ``container.py VOLUME LIMIT,... COMMAND...``.

The command always has a uid without a passwd entry, no ``HOME`` and no capabilities. Unless a limit
is ``online``, it also has a network of its own, with only a loopback device.
"""

import ctypes
import errno
import fcntl
import os
import platform
import socket
import struct
import sys

UID = 23456
_X86 = platform.machine() == "x86_64"
_UNSHARE, _MOUNT, _FLOCK = (272, 165, 73) if _X86 else (97, 40, 32)
DENIED = {
    "no-namespaces": {_UNSHARE: errno.EPERM, _MOUNT: errno.EPERM},
    "no-mount": {_MOUNT: errno.EPERM},
    "no-landlock": dict.fromkeys((444, 445, 446), errno.ENOSYS),
    "no-locks": {_FLOCK: errno.ENOLCK},
    "no-links": dict.fromkeys((86, 88, 265, 266) if _X86 else (36, 37), errno.EPERM),
    "no-chmod": dict.fromkeys(
        (90, 91, 92, 93, 94, 260, 268, 452) if _X86 else (52, 53, 54, 55, 452), errno.EPERM
    ),
}
"""The system calls that a limit makes fail, with their errors."""
_READ_ONLY, _NO_EXEC, _BIND, _RECURSIVE = 1, 8, 4096, 0x8000
_MAKE_SOCKET, _REFER = 1 << 9, 1 << 13
libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def set_flags(path: str, on: int, off: int = 0) -> None:
    flags = struct.pack("4Q", on, off, 0, 0)
    checked(libc.syscall(442, -100, path.encode(), _RECURSIVE, flags, ctypes.c_size_t(32)))


def enter(volume: str, limits: set[str]) -> None:
    uid, gid = os.getuid(), os.getgid()
    checked(libc.unshare(0x10020000 | 0x40000000 * ("online" not in limits)))
    maps = {"setgroups": "deny", "uid_map": f"{UID} {uid} 1", "gid_map": f"{UID} {gid} 1"}
    for name, text in maps.items():
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)
    if "online" not in limits:
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, 0x8914, struct.pack("16sH22x", b"lo", 1))
    checked(libc.mount(volume.encode(), volume.encode(), None, _BIND, None))
    for size in (one.removeprefix("size=") for one in limits if one.startswith("size=")):
        checked(libc.mount(b"x", volume.encode(), b"tmpfs", 0, f"size={size},mode=700".encode()))
    if "read-only-root" in limits:
        set_flags("/", _READ_ONLY)
        set_flags(volume, 0, _READ_ONLY)
        os.chdir("/")
    if "tmpfs" in limits:  # not on /tmp, which may hold the checkout
        checked(libc.mount(b"x", b"/var/tmp", b"tmpfs", _NO_EXEC, None))
    set_flags(volume, _READ_ONLY * ("read-only" in limits) | _NO_EXEC * ("noexec" in limits))
    word = ctypes.c_ulong
    checked(libc.prctl(38, word(1), word(0), word(0), word(0)))
    if "no-sockets" in limits:
        # Landlock also forbids renaming between folders, unless a rule allows it.
        ruleset = checked(libc.syscall(444, struct.pack("Q", _MAKE_SOCKET | _REFER), word(8), 0))
        everywhere = struct.pack("=Qi", _REFER, os.open("/", os.O_PATH))
        checked(libc.syscall(445, ruleset, 1, everywhere, 0))
        checked(libc.syscall(446, ruleset, 0))
    rules = struct.pack("HBBI", 0x20, 0, 0, 0)
    for call, error in (pair for one in limits for pair in DENIED.get(one, {}).items()):
        rules += struct.pack("HBBIHBBI", 0x15, 0, 1, call, 6, 0, 0, 0x50000 | error)
    code = ctypes.create_string_buffer(rules + struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
    program = struct.pack("HP", len(code) // 8, ctypes.addressof(code))
    checked(libc.prctl(22, word(2), program, word(0), word(0)))


if __name__ == "__main__":
    enter(sys.argv[1], set(sys.argv[2].split(",")))
    gone = ("HOME", "USER", "LOGNAME", "TMPDIR", "XDG_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(gone)}
    os.execvpe(sys.argv[3], sys.argv[3:], kept)
