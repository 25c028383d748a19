"""Run a Windows Python on this checkout, under Wine.

From a shell, with the output and the exit code passed through::

    python -m tests.windows.wine -m p2pfleet.cli.main doctor
    python -m tests.windows.wine -m pytest -q tests/config

From a test on Linux (the fixture ``windows`` of ``tests/windows`` skips if Wine is missing)::

    done = wine.run("-m", "p2pfleet.cli.main", "verify", wine.path(folder), "--json")
    with wine.start("-m", "p2pfleet.cli.main", "run", "--config", wine.path(file)) as node:
        node.kill()

The first use installs Debian's Wine (as root), conda-forge's Python and the pinned wheels into
``.cache/wine``. Windows processes share a prefix and a wineserver if they belong to the same
checkout and network namespace. The wineserver opens their sockets, so a shared one would let them
out of ``unshare -n``. It exits by itself soon after the last of them.

Every workaround for Wine is in this file; the package has none.
"""

from __future__ import annotations

import fcntl
import hashlib
import io
import os
import re
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import metadata, resources
from pathlib import Path
from typing import IO, Any

from tests.debian import NoProgram

CHECKOUT = Path(__file__).resolve().parents[2]
CACHE = (CHECKOUT / ".cache" / "wine").resolve()
WINE, SERVER = Path("/usr/lib/wine/wine64"), Path("/usr/lib/wine/wineserver64")
DEBIAN = ("wine", "wine64", "binutils")
PYTHON = "3.14.6"
# Development tools that no test needs on Windows.
LEFT_OUT = ("ast-serialize", "grimp", "import-linter", "mypy", "playwright", "ruff", "uv")
# Raise this when a change here must rebuild the cached Python and prefix.
RECIPE = 3
LINGER_S = 20
_OVERRIDES = (
    "ucrtbase=n,b",  # Microsoft's C library from conda-forge
    "winedbg.exe,winemenubuilder.exe=d;mscoree,mshtml=",  # no debugger, menu entries or dialogs
    # Every stat would ask this service for the volume's number, which takes most of a node's start.
    # Without it, st_dev is 0 and drives cannot be listed.
    "mountmgr.sys=d",
)
# ONNX Runtime starts Wine's desktop, which on a terminal holds the pipes of its parent for ever.
NO_DESKTOP = ";explorer.exe=d"
_CURL = "import sys, urllib.request as r; sys.stdout.buffer.write(r.urlopen(sys.argv[-1]).read())"
# As patch_trio, for an environment that is used as soon as it is installed.
OTHERS_CPU_TIMES = """
import psutil
psutil.Process.cpu_times = lambda self: [sum(one[at] for one in self.threads()) for at in (1, 2)]
"""
"""Asked for another process's CPU time, Wine returns the caller's. That of threads is right."""
_PATCH_TRIO = """
import pathlib, sys
file = pathlib.Path(sys.prefix, "Lib/site-packages/trio/_core/_io_windows.py")
old, new = b"which=WSAIoctls.SIO_BSP_HANDLE_SELECT", b"which=WSAIoctls.SIO_BASE_HANDLE"
if file.exists() and old in (source := file.read_bytes()):
    file.write_bytes(source.replace(old, new))
"""
# Linux lets a process use AMX only after it has asked, which Wine 8 does not; ONNX Runtime then
# crashes. This library calls arch_prctl(ARCH_REQ_XCOMP_PERM, XFEATURE_XTILEDATA) when it is loaded.
_ALLOW_AMX = """
ask: mov $158, %eax; mov $0x1023, %edi; mov $18, %esi; syscall; ret
.section .init_array
.quad ask
"""


def path(file: os.PathLike[str] | str) -> str:
    """Return the name under which Windows programs see a Linux file."""
    return "Z:" + str(Path(file).absolute()).replace("/", "\\")


def python() -> Path:
    """Return the Windows interpreter, which has the pinned packages and imports this checkout."""
    return CACHE / f"python-{_digest(PYTHON, _pins())}" / "python.exe"


def prefix() -> Path:
    """Return the Wine prefix of this checkout and network namespace."""
    return CACHE / f"prefix-{_digest(CHECKOUT, os.readlink('/proc/self/ns/net'))}"


def fetch() -> None:
    """Set up Wine and the Windows Python, unless they are there. Raises :class:`NoProgram`."""
    with _locked():
        if not (WINE.exists() and SERVER.exists() and shutil.which("ld")):
            _install_wine()
        _once(python().parent, _make_python)
        _once(_template(), _make_template)


def ready() -> bool:
    """Return whether :func:`fetch` has nothing to do."""
    return WINE.exists() and python().exists() and _template().exists()


def start(
    *arguments: object,
    program: os.PathLike[str] | str | None = None,
    env: Mapping[str, str] | None = None,
    **options: Any,
) -> subprocess.Popen[Any]:
    """Start the Windows Python, or another Windows program.

    Args:
        arguments: Its arguments. Convert file names with :func:`path`.
        program: The program, if not :func:`python`.
        env: Variables besides those of this process.
        options: For ``Popen``. The output must go to pipes or to ``DEVNULL``: under Wine, Python
            does not start with a file as its output.

    Returns:
        The process. ``kill()`` ends it as ``TerminateProcess`` does, and SIGINT is Ctrl-C.
    """
    command = [str(part) for part in (WINE, program or python(), *arguments)]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen(command, env=environment() | dict(env or {}), **pipes | options)


def run(
    *arguments: object, encoding: str = "utf-8", **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a program as :func:`start` does, and return its exit code and decoded output."""
    with start(*arguments, encoding=encoding, errors="replace", **options) as process:
        try:
            output, errors = process.communicate()
        finally:
            process.kill()
    return subprocess.CompletedProcess(process.args, process.returncode, output, errors)


def environment() -> dict[str, str]:
    """Start Wine's server, and return the variables with which :data:`WINE` uses it."""
    with _locked():
        _once(prefix(), _make_prefix)
        _once(amx := CACHE / f"amx-{_digest(_ALLOW_AMX)}", _make_amx_library)
    variables = _environment(prefix()) | {"LD_PRELOAD": str(amx / "amx.so")}
    # Wine's services inherit the output of the first program, and would hold its pipes open.
    _quietly([SERVER, f"-p{LINGER_S}"], variables)
    _quietly([WINE, "cmd", "/c", "exit"], variables)
    return variables


def remove_prefix() -> None:
    """End the Windows processes of this network namespace, and delete their prefix."""
    for order in ("-k", "-w"):
        _quietly([SERVER, order], _environment(prefix()))
    shutil.rmtree(prefix(), ignore_errors=True)


def stock_python(place: Path) -> Path:
    """Make a folder with a Python that has no packages, and with stand-ins for py and curl."""
    ignore = shutil.ignore_patterns("site-packages", "Scripts", "*.pdb")
    shutil.copytree(python().parent, place, ignore=ignore)
    shutil.copy(place / "python.exe", place / "py.exe")
    launcher = resources.files("pip._vendor.distlib").joinpath("t64.exe").read_bytes()
    with zipfile.ZipFile(script := io.BytesIO(), "w") as archive:
        archive.writestr("__main__.py", _CURL)
    interpreter = f'#!"{path(place / "python.exe")}"\n'.encode()
    (place / "curl.exe").write_bytes(launcher + interpreter + script.getvalue())
    (place / "Lib" / "sitecustomize.py").write_text(_PATCH_TRIO)
    return place


def patch_trio(site_packages: Path) -> None:
    """Let trio start: it checks for socket providers with an ioctl that Wine lacks."""
    file = site_packages / "trio" / "_core" / "_io_windows.py"
    _patch(file, b"which=WSAIoctls.SIO_BSP_HANDLE_SELECT", b"which=WSAIoctls.SIO_BASE_HANDLE")


def _patch(file: Path, old: bytes, new: bytes) -> None:
    source = file.read_bytes()
    assert old in source, f"{file} has changed"
    file.unlink()  # it may be a hard link into uv's cache
    file.write_bytes(source.replace(old, new))


def _environment(place: Path) -> dict[str, str]:
    # These hold Linux paths, or would hide what a Windows user gets.
    foreign = ("PYTHON", "XDG_", "LC_", "WINE", "VIRTUAL_ENV", "TMPDIR", "DISPLAY", "WAYLAND")
    return {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | {
        "WINEPREFIX": str(place),
        "P2PFLEET_LOCAL_DIR": rf"C:\kept\{Path(os.environ.get('P2PFLEET_LOCAL_DIR', '')).name}",
        "WINEDEBUG": os.environ.get("WINEDEBUG", "-all"),
        "WINEDLLOVERRIDES": ";".join(_OVERRIDES),
        "WINEPATH": f"{path(python().parent)};{path(python().parent / 'Library' / 'bin')}",
        "LC_ALL": "C.UTF-8",  # for file names; Windows programs get code page 1252
        "ORT_DISABLE_TELEMETRY": "1",
    }


def _install_wine() -> None:
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise NoProgram(
            f"no {WINE} or no ld. On Debian or Ubuntu for x86-64, run: "
            f"sudo apt-get install --no-install-recommends {' '.join(DEBIAN)}"
        )
    _check(["apt-get", "update", "-qq"])
    _check(
        ["apt-get", "install", "-qq", "-y", "--no-install-recommends", *DEBIAN],
        os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
    )


def _pins() -> str:
    entries = re.split(r"(?m)^(?=\w)", (CHECKOUT / "requirements" / "dev.txt").read_text())
    kept = "".join(entry for entry in entries if entry.partition("==")[0] not in LEFT_OUT)
    return re.sub(r"(?m)^ *#.*\n", "", kept)


def _make_python(place: Path) -> None:
    if not shutil.which("micromamba"):
        raise NoProgram(
            "no micromamba, which downloads the Windows Python. Install it: "
            "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
        )
    create = "micromamba create -q -y --always-copy --platform win-64 --override-channels"
    _check([*create.split(), "-c", "conda-forge", "-p", place, f"python={PYTHON}"])
    # Its query never returns under Wine. Without it, `platform` asks the registry.
    (place / "DLLs" / "_wmi.pyd").unlink()
    # Wine 8 aborts in CopyFile2.
    _patch(place / "Lib" / "shutil.py", b'hasattr(_winapi, "CopyFile2")', b"False")
    # micromamba puts pure packages into a Linux layout, whose name differs from Lib only by case.
    shutil.rmtree(place / "lib", ignore_errors=True)
    packages = place / "Lib" / "site-packages"
    (place / "pins.txt").write_text(_pins())
    install = "uv pip install -q --no-deps --require-hashes --no-build-isolation"
    target = f"--python-platform x86_64-pc-windows-msvc --python-version {PYTHON}"
    files = ["--python", sys.executable, "--target", packages, "-r", place / "pins.txt"]
    _check([sys.executable, "-m", *install.split(), *target.split(), *files])
    patch_trio(packages)
    # The interpreter is shared; the prefix says which checkout it imports.
    (packages / "checkout.pth").write_text(
        "import sys, io; f = io.open('C:/checkout.txt', encoding='utf-8'); "
        "sys.path += [f.read(), 'C:/metadata']; f.close()\n"
    )


def _template() -> Path:
    return CACHE / f"template-{_digest(WINE.stat().st_mtime_ns)}"


def _make_template(place: Path) -> None:
    variables = _environment(place)
    interfaces = r"HKLM\SYSTEM\CurrentControlSet\Services\Tcpip\Parameters\Interfaces"
    for command in (
        ["wineboot", "-i"],
        ["winecfg", "-v", "win10"],
        ["reg", "add", interfaces, "/f"],  # dnspython reads it
    ):
        if _quietly([WINE, *command], variables) != 0:
            raise NoProgram(f"`wine {' '.join(command)}` failed in {place}")
    _quietly([SERVER, "-w"], variables)  # it saves the registry when it exits
    # Rust's standard library imports this DLL, which Wine 8 lacks.
    library = place / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not library.exists():
        exports = place / "bcryptprimitives.def"
        exports.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        _check(["ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, exports])
    # Wine links Documents and the like to the Linux home, and notes its server's folder.
    for link in [*place.glob("drive_c/users/*/*"), *place.glob("drive_c/users/*/*/*/*/*/*")]:
        if link.is_symlink():
            link.unlink()
            link.mkdir()
    (place / "wineserver").unlink(missing_ok=True)


def _make_prefix(place: Path) -> None:
    def copy(source: str, target: str) -> None:
        (os.link if "/drive_c/" in source else shutil.copy2)(source, target)

    shutil.copytree(_template(), place, symlinks=True, copy_function=copy)
    (place / "drive_c" / "checkout.txt").write_text(path(CHECKOUT), encoding="utf-8")
    installed = metadata.distribution("p2pfleet")
    record = place / "drive_c" / "metadata" / f"p2pfleet-{installed.version}.dist-info"
    record.mkdir(parents=True)
    (record / "METADATA").write_text(installed.read_text("METADATA"))


def _make_amx_library(place: Path) -> None:
    place.mkdir(exist_ok=True)
    (place / "amx.s").write_text(_ALLOW_AMX)
    _check(["as", "--noexecstack", "-o", place / "amx.o", place / "amx.s"])
    _check(["ld", "--shared", "-o", place / "amx.so", place / "amx.o"])


def _digest(*parts: object) -> str:
    return hashlib.sha256(" ".join(map(str, (RECIPE, *parts))).encode()).hexdigest()[:12]


@contextmanager
def _locked() -> Iterator[None]:
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _once(place: Path, make: Callable[[Path], None]) -> None:
    """Make a folder under another name, so that an interrupted attempt does not count."""
    if not place.exists():
        partial = CACHE / "partial"
        shutil.rmtree(partial, ignore_errors=True)
        make(partial)
        partial.rename(place)


def _check(command: list[Any], env: Mapping[str, str] | None = None) -> None:
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise NoProgram(f"`{' '.join(map(str, command))}` failed:\n{done.stderr[-2000:]}")


def _quietly(command: list[Any], env: Mapping[str, str]) -> int:
    nothing = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    return subprocess.call(command, env=env, start_new_session=True, **nothing)


def _relay(source: IO[bytes], target: IO[bytes]) -> None:
    with source:
        while chunk := source.read(65536):
            target.write(chunk)
            target.flush()


def main() -> int:
    try:
        fetch()
    except NoProgram as error:
        sys.exit(f"Cannot run Windows programs: {error}")
    process = start(*sys.argv[1:], stdin=None, bufsize=0)
    relays = [
        threading.Thread(target=_relay, args=(source, target.buffer))
        for source, target in ((process.stdout, sys.stdout), (process.stderr, sys.stderr))
    ]
    for relay in relays:
        relay.start()
    while True:
        try:
            return process.wait()
        except KeyboardInterrupt:  # the terminal sent it to the Windows process too
            continue


if __name__ == "__main__":
    sys.exit(main())
