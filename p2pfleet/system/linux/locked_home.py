"""Recognise a home folder that only its user's login makes readable."""

import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.system import linux_text

ETC = Path("/etc")
_GET_FLAGS: Final = 0x80006601 | struct.calcsize("l") << 16  # FS_IOC_GETFLAGS
_ENCRYPTED: Final = 0x800  # FS_ENCRYPT_FL


def login_lock(home: Path, needed: Iterable[Path]) -> str:
    """Return what keeps ``home``, or one of the ``needed`` paths, unreadable until a login.

    The result completes "Your home folder ...", and is empty if they can be read from boot. So can
    those on an encrypted disk, which is unlocked before any service starts.
    """
    home = Path(os.path.realpath(home))
    paths = [home, *(Path(os.path.realpath(one)) for one in needed)]
    if os.path.exists(home / ".identity"):
        return "is managed by systemd-homed"
    private = linux_text(home / ".ecryptfs/Private.mnt").strip()
    if private and any(one.is_relative_to(os.path.realpath(private)) for one in paths):
        return "is encrypted with eCryptfs"
    if any(_has_fscrypt(one) for path in paths for one in (path, *path.parents)):
        return "is encrypted with fscrypt"
    return next(filter(None, (_mount_lock(home, one) for one in paths)), "")


def _has_fscrypt(folder: Path) -> bool:
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            try:
                flags = fcntl.ioctl(descriptor, _GET_FLAGS, bytes(8))
            finally:
                os.close(descriptor)
            return bool(struct.unpack_from("i", flags)[0] & _ENCRYPTED)
    return False


def _mount_lock(home: Path, path: Path) -> str:
    import psutil

    mounts = {Path(one.mountpoint): one for one in psutil.disk_partitions(all=True)}
    point = next((one for one in (path, *path.parents) if one in mounts), None)
    if point is None:
        return ""
    kind, options = mounts[point].fstype, mounts[point].opts
    if kind == "ecryptfs":
        return "is encrypted with eCryptfs"
    if kind == "afs" or "sec=krb5" in options:
        return "needs the Kerberos ticket of a login"
    if not point.is_relative_to(home) or kind.startswith("nfs"):  # autofs needs no login
        return ""
    if kind == "zfs":  # it mounts its datasets without fstab
        by_pam = any("pam_zfs_key" in "".join(_settings(one)) for one in ETC.glob("pam.d/*"))
        return "is encrypted with ZFS" if by_pam else ""
    # pam_mount, gocryptfs and the like leave no mark but the mount itself.
    return "" if point in _mounted_without_login() else "seems to be mounted at login"


def _mounted_without_login() -> set[Path]:
    rows = [words for words in map(str.split, _settings(ETC / "fstab")) if len(words) > 3]
    return {
        Path(point.replace("\\040", " "))
        for _, point, _, options, *_ in rows
        if "noauto" not in options.split(",") or "x-systemd.automount" in options
    }


def _settings(file: Path) -> list[str]:
    return [one for one in linux_text(file).splitlines() if not one.lstrip().startswith("#")]
