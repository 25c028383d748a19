#!/usr/bin/env bash
# boot_service.sh FOLDER: boots systemd as process 1 over a copy-on-write view of this machine's disk, with the units in
# FOLDER/units, and ends when its target "probe" has been reached and left. Run it by
#     unshare --mount --pid --fork --uts --ipc --net --cgroup --kill-child bash boot_service.sh FOLDER
# What is written to /out inside is in FOLDER/out afterwards; everything else is gone, unless the caller has mounted
# FOLDER/layer, from which the machine can then boot again.
set -euo pipefail
folder=$1
root=$folder/root
mkdir -p "$root" "$folder/layer" "$folder/out"
mount --make-rprivate /
mountpoint -q "$folder/layer" || mount -t tmpfs -o size=4g tmpfs "$folder/layer"
mkdir -p "$folder/layer/upper" "$folder/layer/work"
mount -t overlay overlay \
    -o "lowerdir=/,upperdir=$folder/layer/upper,workdir=$folder/layer/work" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
if [ -e "$folder/version-1" ]; then
    # The caller has made groups in these three hierarchies. systemd must learn of no others.
    mount -t tmpfs -o mode=755 tmpfs "$root/sys/fs/cgroup"
    mkdir "$root"/sys/fs/cgroup/{unified,systemd,cpu}
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup/unified"
    mount -t cgroup -o none,name=systemd cgroup "$root/sys/fs/cgroup/systemd"
    mount -t cgroup -o cpu cgroup "$root/sys/fs/cgroup/cpu"
    grep -E '^(#|cpu\s)' /proc/cgroups >"$folder/version-1"
    mount --bind "$folder/version-1" "$root/proc/cgroups"
else
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
fi
mount -t tmpfs tmpfs "$root/run"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir -p "$root/dev/pts" "$root/dev/shm" "$root/out"
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
mount --bind "$folder/out" "$root/out"
ip link set lo up

# Folders that a service has to see although they lie in somebody's home or in /tmp: below /places as well.
while read -r place; do
    mkdir -p "$root/places$place"
    mount --bind "$root$place" "$root/places$place"
done <"$folder/places"

# Nothing starts but what is asked for, and nothing tells the node that it is in a container.
[ -d "$root/before" ] || rm -rf "$root"/etc/systemd/system/*.wants "$root/.dockerenv"
: >"$root/etc/machine-id"
# Else /tmp is emptied at boot, and this checkout may lie there.
mkdir -p "$root/etc/tmpfiles.d"
: >"$root/etc/tmpfiles.d/tmp.conf"
cp -r "$folder/units/." "$root/etc/systemd/system/"
cp -a "$folder/state/." "$root/var/lib/"

# Not by chroot: in one, the kernel allows no user namespaces.
mkdir -p "$root/before"
cd "$root"
pivot_root . before
cd /
exec /bin/bash -c 'umount -l /before; exec env -i container=private \
    PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --system --unit=probe.target'
