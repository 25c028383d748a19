"""Recognise folders that other machines may use too, and name the machine that uses one."""

from __future__ import annotations

import errno
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

NO_LOCK_SUPPORT: Final = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, 524)
"""How NFS without its lock service, Lustre without ``flock`` and Cray's DVS refuse a lock."""
_LOCAL: Final = {
    "apfs", "bcachefs", "btrfs", "ecryptfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk",
    "hfs", "jfs", "msdos", "ntfs3", "overlay", "ramfs", "rootfs", "tmpfs", "ubifs", "vfat", "xfs",
    "zfs",
}  # fmt: skip


class Holder(NamedTuple):
    """The process that a data folder's lock file names. Unknown values are 0 and empty."""

    pid: int
    machine: str

    @property
    def elsewhere(self) -> bool:
        """Whether it was started on another machine, or in another container."""
        return self.machine not in ("", machine_name())


def machine_name() -> str:
    """Return the host name without its domain, as at most 40 printable characters."""
    return "".join(filter(str.isprintable, socket.gethostname().partition(".")[0]))[:40]


def holder_of(folder: Path) -> Holder:
    """Read the lock file of ``folder``. After a crash, it names a process that has ended."""
    text = ""
    with suppress(OSError), (folder / "lock").open("rb") as file:
        text = file.read(256).decode(errors="replace")
    pid, _, machine = text.strip().partition("\n")
    return Holder(int(pid) if pid.isdecimal() else 0, machine)


def live_holder(folder: Path) -> int:
    """Return the id of the process on this machine that holds ``folder``, or 0.

    This does not try the lock, since that could make a starting node fail.
    """
    holder = holder_of(folder)
    if not holder.machine or holder.elsewhere:  # releasing the lock erases the machine
        return 0
    import psutil

    with suppress(OSError, ValueError, OverflowError, psutil.Error):
        process = psutil.Process(holder.pid)
        # After a crash, a later process may get the same id. FAT rounds times to two seconds.
        wrote_it = process.create_time() <= (folder / "lock").stat().st_mtime + 2
        if wrote_it and process.status() != psutil.STATUS_ZOMBIE:
            return holder.pid
    return 0


def is_shared(path: Path) -> bool:
    """Whether ``path`` is on a network file system, or on any that is not known to be local.

    On Windows it never is: there the server enforces all locks.
    """
    if sys.platform == "win32":
        return False
    import psutil

    try:
        kinds = {one.mountpoint: one.fstype for one in psutil.disk_partitions(all=True)}
    except OSError:
        return False
    real = Path(os.path.realpath(path))
    kind = next((kinds[str(one)] for one in (real, *real.parents) if str(one) in kinds), None)
    return kind is not None and kind not in _LOCAL


def lock_scope(folder: Path) -> str:
    """Return a word that two processes share only if they see each other's locks in ``folder``.

    It is empty if that is unknown.
    """
    if not is_shared(folder):
        return "disk"
    if sys.platform == "linux":
        with suppress(OSError):
            boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
            return f"{boot}-{folder.stat().st_dev}"
    return ""
