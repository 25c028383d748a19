"""Recognise folders that other machines may use too."""

import errno
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

NO_LOCK_SUPPORT: Final = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, 524)
"""How NFS without its lock service, Lustre without ``flock`` and Cray's DVS refuse a lock."""
_LOCAL: Final = {
    "apfs", "bcachefs", "btrfs", "ecryptfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk",
    "hfs", "jfs", "msdos", "ntfs3", "overlay", "ramfs", "rootfs", "tmpfs", "ubifs", "vfat", "xfs",
    "zfs",
}  # fmt: skip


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
