"""Build and boot an emulated aarch64 machine: Debian's arm64 kernel and Python, and the pinned
aarch64 wheels. Packages are only unpacked, so nothing is installed on the host or run in the guest
to build it."""

from __future__ import annotations

import base64
import compileall
import hashlib
import os
import py_compile
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from p2pfleet.installation.pythons import VERSION
from tests.archives import extract

CHECKOUT = Path(__file__).parents[2]
CACHE = CHECKOUT / ".cache" / "aarch64"
REQUIREMENTS = CHECKOUT / "requirements" / "release.txt"
QEMU = "qemu-system-aarch64"
PACKAGES = ("busybox-static", "libstdc++6", "libgmp10")
SITE = f"usr/local/lib/python{VERSION}/site-packages"

INIT = """#!/bin/busybox sh
/bin/busybox mkdir -p /tools /new /proc /sys /dev /tmp /out /home/pi
/bin/busybox --install -s /tools
export PATH=/usr/bin:/tools
# The sandbox calls pivot_root, which Linux refuses on the initramfs itself.
mount --bind / /new && cd /new && mount --move . / && exec chroot . sh /start
"""
START = """mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
mkdir /dev/shm; chmod 1777 /tmp /out /dev/shm; ip link set lo up
printf 'root:x:0:0::/:/tools/sh\\npi:x:1000:1000::/home/pi:/tools/sh\\n' >/etc/passwd
printf 'root:x:0:\\npi:x:1000:\\n' >/etc/group; chown pi /home/pi
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
as_pi() { su pi -c "cd; export PATH=$PATH PYTHONPATH=/project; $1"; }
set -x; . /script; set +x
echo RESULTS; tar -C /out -cz . | base64; echo RESULTS
poweroff -f
"""
COMMAND = "#!/usr/bin/python3\nfrom p2pfleet.cli.main import main\nmain()\n"


def boot(script: str, out: Path, kernel_options: str = "") -> None:
    """Run a shell script as root in the guest, and unpack what it left in /out into ``out``.

    In the script, ``as_pi 'COMMAND'`` runs a command as an ordinary user.
    """
    system = _system()
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        root, initrd = Path(folder, "root"), Path(folder, "initrd")
        for name in ("p2pfleet", "nodes", "testnet"):
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(CHECKOUT / name, root / "project" / name, ignore=ignore)
        shutil.copytree(_metadata(), root / "project" / _metadata().name)
        _compile(root, root / "project")
        files = {"init": INIT, "start": START, "script": script, "usr/bin/p2pfleet": COMMAND}
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            (root / name).chmod(0o755)
        shutil.copy(system / "initrd", initrd)
        _append_cpio(root, initrd)
        # A Raspberry Pi 4's core. With icount the guest's time is its instruction count (1 ns
        # each), so its timeouts do not depend on the speed or the load of the host.
        console = _run(
            QEMU, "-machine", "virt", "-cpu", "cortex-a72", "-smp", "1", "-m", "4096",
            "-icount", "shift=0,sleep=off", "-rtc", "clock=vm", "-nic", "none", "-no-reboot",
            "-display", "none", "-serial", f"file:{CACHE / 'console.txt'}",
            "-kernel", system / "kernel", "-initrd", initrd,
            "-append", f"console=ttyAMA0 quiet panic=-1 cryptomgr.notests {kernel_options}",
        ) + (CACHE / "console.txt").read_text(errors="replace")  # fmt: skip
    log, *results = console.split("RESULTS")
    print(log)
    assert len(results) == 2, "the guest did not finish"
    extract(base64.b64decode(results[0]), out)


def _metadata() -> Path:
    return next(Path(sys.prefix).glob("lib/python3*/site-packages/p2pfleet-*.dist-info"))


def _system() -> Path:
    """Return the folder with the kernel and the base initramfs, building it if it is outdated."""
    made_of = hashlib.sha256(REQUIREMENTS.read_bytes() + repr(PACKAGES).encode()).hexdigest()
    system = CACHE / f"system-{made_of[:12]}"
    if system.exists():
        return system
    shutil.rmtree(CACHE, ignore_errors=True)
    CACHE.mkdir(parents=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        work = Path(folder)
        root, built = work / "root", work / "built"
        built.mkdir()
        _unpack_debian(work, root, built / "kernel")
        _unpack_python(work, root)
        _run(
            Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--no-deps",
            "--python", sys.executable, "--target", root / SITE, "--link-mode", "copy",
            "--python-platform", "aarch64-manylinux_2_36", "--python-version", VERSION,
            "--only-binary", ":all:", "--no-binary", "varint", "--no-binary", "python-baseconv",
            "--no-build-isolation", "--require-hashes", "-r", REQUIREMENTS,
        )  # fmt: skip
        for unused in (root / "usr/share", *root.glob(f"{SITE}/*/**/tests")):
            shutil.rmtree(unused, ignore_errors=True)
        _compile(root, root / "usr/local/lib")
        _append_cpio(root, built / "initrd")
        built.rename(system)
    return system


def _unpack_debian(work: Path, root: Path, kernel: Path) -> None:
    """Download arm64 packages with a private apt state, which leaves the host's untouched."""
    for name in ("lists/partial", "archives/partial"):
        (work / name).mkdir(parents=True)
    (work / "status").touch()
    options = [
        f"-o{option}"
        for option in (
            "APT::Architecture=arm64", "APT::Architectures=arm64", "Debug::NoLocking=1",
            f"Dir::State={work}", f"Dir::State::status={work}/status", f"Dir::Cache={work}",
        )
    ]  # fmt: skip
    # Sources that have no arm64 packages may fail; a missing package fails below.
    subprocess.run(["apt-get", *options, "-qq", "update"], check=False, capture_output=True)
    _run("apt-get", *options, "-qq", "install", "-d", "--no-install-recommends", *PACKAGES)
    for package in sorted(work.glob("archives/*.deb")):
        _run("dpkg-deb", "-x", package, root)
    name = _run("apt-cache", *options, "depends", "linux-image-cloud-arm64").split()[2]
    _run("apt-get", *options, "-qq", "download", name, cwd=work)
    _run("dpkg-deb", "-x", next(work.glob("linux-image-*.deb")), work / "linux")
    next(work.glob("linux/boot/vmlinuz-*")).rename(kernel)
    for name in ("bin", "lib"):  # from Debian 13 on, these are links that no package contains
        if not (root / name).exists():
            (root / name).symlink_to(f"usr/{name}")


def _unpack_python(work: Path, root: Path) -> None:
    """Take conda-forge's build, because Debian's is too old."""
    _run(
        "micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge",
        "--platform", "linux-aarch64", "-p", work / "python", f"python={VERSION}.*=*_cp*[0-9]",
    )  # fmt: skip
    for name in ("bin", "lib"):
        shutil.copytree(work / "python" / name, root / "usr/local" / name, symlinks=True)
    (root / "usr/bin").mkdir(exist_ok=True)
    (root / "usr/bin/python3").symlink_to("../local/bin/python3")


def _compile(root: Path, folder: Path) -> None:
    """Compile bytecode on the host, which is many times faster than the guest."""
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
    compileall.compile_dir(
        folder, quiet=2, stripdir=str(root), prependdir="/", invalidation_mode=mode
    )


def _append_cpio(root: Path, archive: Path) -> None:
    """Append a folder in the kernel's "newc" format, with every file owned by root."""
    with archive.open("ab") as out:

        def add(name: str, mode: int, data: bytes) -> None:
            path = name.encode() + b"\0"
            fields = (0, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(path), 0)
            for part in (b"070701" + b"%08x" * 13 % fields + path, data):
                out.write(part + bytes(-len(part) % 4))

        for path in sorted(root.rglob("*")):
            if path.is_symlink():
                data = os.fsencode(path.readlink())
            else:
                data = path.read_bytes() if path.is_file() else b""
            add(str(path.relative_to(root)), path.lstat().st_mode, data)
        add("TRAILER!!!", 0, b"")


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(
        command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        timeout=3600,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
