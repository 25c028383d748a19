"""Home folders that a login unlocks, by the marks and mounts that their tools leave."""

import struct
import sys
from types import SimpleNamespace

import psutil
import pytest

from p2pfleet.system.linux import locked_home

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

# The files, a mount as "point type options", and a part of the answer.
HOMES = {
    "plain": ({}, "", ""),
    "an encrypted disk": ({}, "{root} ext4 rw", ""),
    "eCryptfs": ({"ann/.ecryptfs/Private.mnt": "{home}\n"}, "", "eCryptfs"),
    "only ~/Private": ({"ann/.ecryptfs/Private.mnt": "{home}/Private\n"}, "", ""),
    "eCryptfs by hand": ({}, "{root} ecryptfs rw", "eCryptfs"),
    "homed": ({"ann/.identity": '{{"userName": "ann"}}'}, "", "systemd-homed"),
    "pam_mount": ({"fstab": "#/dev/sdb1 {home} ext4 rw"}, "{home} ext4 rw", "at login"),
    "gocryptfs for the data": ({}, "{home}/data fuse.gocryptfs rw", "at login"),
    "gocryptfs for other files": ({}, "{home}/vault fuse.gocryptfs rw", ""),
    "a partition": ({"fstab": "UUID=1\t{home}/ ext4 defaults 0 2"}, "{home} ext4 rw", ""),
    "noauto": ({"fstab": "UUID=1 {home} ext4 user,noauto"}, "{home} ext4 rw", "at login"),
    "automount": ({"fstab": "a {home} xfs noauto,x-systemd.automount"}, "{home} xfs rw", ""),
    "NFS": ({}, "{home} nfs4 rw,sec=sys", ""),
    "NFS with Kerberos": ({}, "{root} nfs4 rw,sec=krb5p", "Kerberos"),
    "ZFS": ({"pam.d/login": "# auth optional pam_zfs_key.so"}, "{home} zfs rw", ""),
    "ZFS with PAM": ({"pam.d/login": "auth optional pam_zfs_key.so"}, "{home} zfs rw", "ZFS"),
}


@pytest.mark.parametrize("name", HOMES)
def test_a_home_is_locked_only_if_it_needs_a_login(name, tmp_path, monkeypatch):
    files, mount, expected = HOMES[name]
    places = {"root": tmp_path, "home": tmp_path / "ann"}
    for file, text in files.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text.format(**places))
    rows = [one.split() for one in ("/ ext4 rw", mount.format(**places)) if one]
    mounts = [SimpleNamespace(mountpoint=at, fstype=kind, opts=opts) for at, kind, opts in rows]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    monkeypatch.setattr(locked_home, "ETC", tmp_path)
    found = locked_home.login_lock(places["home"], [places["home"] / "data/p2pfleet"])
    assert (expected in found, bool(found)) == (True, bool(expected))


def test_fscrypt_is_told_by_the_folders_flag(tmp_path, monkeypatch):
    monkeypatch.setattr("fcntl.ioctl", lambda *_: struct.pack("ii", 0x80800, 0))  # lsattr's "Ee"
    assert "fscrypt" in locked_home.login_lock(tmp_path, [])
