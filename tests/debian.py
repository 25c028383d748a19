"""Find the programs that tests and benchmarks need: installed, or unpacked below the checkout.

Unpacking Debian's packages needs no root and starts no daemon. Only the standard library is used.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

CACHE = Path(__file__).parents[1] / ".cache" / "debian"
_BESIDES = "/usr/sbin:/sbin"  # where servers lie, which a user's PATH may lack

# The packages to unpack for each program, its own first.
PACKAGES = {
    "mosquitto": "mosquitto libcjson1 libdlt2 libwrap0 libnsl2 libtirpc3",
    "miniupnpd": "miniupnpd-nftables libnftnl11 libmnl0",
    "nft": "nftables libnftables1 libnftnl11 libmnl0 libxtables12 libjansson4 libedit2 libgmp10 "
    "libbsd0 libmd0",
    "nats-server": "nats-server",
    "nginx": "nginx libpcre2-8-0",
}


class NoProgram(Exception):
    """There is none; the text says what to install."""


def fetch(program: str) -> None:
    """Download and unpack a program, unless it is there. Raises :class:`NoProgram`."""
    try:
        find(program)
    except NoProgram:
        packages = PACKAGES[program].split()
        _unpack(CACHE / packages[0], packages)


def find(program: str) -> tuple[str, dict[str, str]]:
    """Return a program's path and the variables that it needs. Raises :class:`NoProgram`."""
    installed = shutil.which(program) or shutil.which(program, path=_BESIDES)
    if installed:
        return installed, {}
    package = PACKAGES[program].split()[0]
    root = CACHE / package
    folders = (root / "usr/sbin", root / "usr/bin")
    found = shutil.which(program, path=":".join(map(str, folders)))
    if found is None:
        raise NoProgram(f"no {program}: run `make fetch`, or install the package {package}")
    libraries = sorted({str(path.parent) for path in root.rglob("*.so.*")})
    return found, {"LD_LIBRARY_PATH": ":".join(libraries)} if libraries else {}


def unpacked(*packages: str) -> Path:
    """Return the root of the files of ``packages``, downloading them if necessary."""
    _unpack(CACHE / packages[0], packages)
    return CACHE / packages[0]


def _unpack(place: Path, packages: Sequence[str]) -> None:
    """Download and unpack, once, however many begin at the same time."""
    advice = f"install it: apt-get install {packages[0]}"
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        raise NoProgram(f"no {packages[0]}, and no apt-get to download it; {advice}")
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if place.exists():
            return
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            try:
                try:
                    _run(["apt-get", "download", "-qq", *packages], folder)
                except subprocess.SubprocessError:  # a fresh machine has no lists yet
                    if os.geteuid() != 0:
                        raise
                    _run(["apt-get", "update", "-qq"], folder)
                    _run(["apt-get", "download", "-qq", *packages], folder)
                for package in sorted(Path(folder).glob("*.deb")):
                    _run(["dpkg-deb", "-x", str(package), "root"], folder)
            except (OSError, subprocess.SubprocessError) as error:
                raise NoProgram(f"no {packages[0]}, nor can it be downloaded; {advice}") from error
            (Path(folder) / "root").rename(place)


def _run(command: list[str], folder: str) -> None:
    subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=120)
