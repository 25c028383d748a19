"""Find or fetch a Python for which the pinned packages have wheels."""

from __future__ import annotations

import importlib.util
import platform
import re
import sys
import sysconfig
import tempfile
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import NamedTuple

from p2pfleet.installation.command import claim, smart_app_control
from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
    program,
)
from p2pfleet.installation.tools import (
    CLONE,
    Failure,
    connection_of_pip,
    download_tools,
    run,
    succeeds,
)

# As in .python-version, which an installed copy lacks.
VERSION = "3.14"
GLIBC_MINOR = 28
# Debian and Ubuntu have only one Python in most releases, so they are not listed.
_PACKAGES = {
    "fedora": f"Run 'sudo dnf install python{VERSION}'",
    "suse": f"Run 'sudo zypper install python{VERSION.replace('.', '')}'",
}


class Python(NamedTuple):
    """What decides whether the pinned wheels fit an interpreter."""

    version: str
    system: str
    machine: str
    bits: int = 64
    macos: str = ""
    standard: bool = True
    store: bool = False
    venv: bool = True
    glibc: str = ""
    musl: bool = False
    family: str = ""
    """The Linux distribution and those that it derives from, as in "linuxmint ubuntu debian"."""

    @classmethod
    def this(cls) -> Python:
        library, version = platform.libc_ver() if sys.platform == "linux" else ("", "")
        return cls(
            version=".".join(map(str, sys.version_info[:2])),
            system=sys.platform,
            # On Windows, platform.machine() names the processor even under emulation.
            machine=sysconfig.get_platform() if WINDOWS else platform.machine(),
            bits=64 if sys.maxsize > 2**32 else 32,
            macos=platform.mac_ver()[0],
            standard=sys.implementation.name == "cpython"
            and not sysconfig.get_config_var("Py_GIL_DISABLED"),
            store="WindowsApps" in Path(sys.base_prefix).parts,
            venv=importlib.util.find_spec("ensurepip") is not None,
            glibc=version if library == "glibc" else "",
            musl="musl" in (sysconfig.get_config_var("HOST_GNU_TYPE") or ""),
            family=_family(),
        )

    def problem(self) -> str:
        """Return why p2pfleet cannot be installed with this Python, with the remedy, or ""."""
        return self._problem_of_system() or self._problem_of_build()

    def _problem_of_system(self) -> str:
        if self.bits != 64:
            return (
                "This Python is 32-bit, and ONNX Runtime has no 32-bit wheels. "
                "Use a 64-bit Python on a 64-bit system."
            )
        if self.system == "darwin" and self.machine != "arm64":
            return (
                "This Python is for Intel Macs, for which some dependencies have no wheels. On "
                "Apple silicon, use an arm64 Python. On an Intel Mac, use a Linux VM."
            )
        # A program built with an old SDK sees every later macOS as 10.16.
        if self.macos not in ("", "10.16") and int(self.macos.split(".")[0]) < 14:
            return f"This is macOS {self.macos}; the wheels need macOS 14 or later. Update macOS."
        if self.glibc and int(self.glibc.split(".")[1]) < GLIBC_MINOR:
            return (
                f"This system has glibc {self.glibc}; the wheels need 2.{GLIBC_MINOR} or later, as "
                "in RHEL 8, Debian 10 and Ubuntu 20.04. Use a newer system."
            )
        if self.musl:
            return (
                "This system has musl, as Alpine does, and the wheels need glibc. Use another "
                "distribution, or a container of Debian."
            )
        if self.system == "linux" and self.machine not in ("x86_64", "aarch64"):
            return f"The wheels are for x86-64 and 64-bit ARM, not for {self.machine}."
        if self.system == "win32" and self.machine != "win-amd64":
            return (
                "This Python is for Windows on ARM, for which some dependencies have no wheels. "
                "Use WSL 2, or try the x86-64 Python, which Windows 11 emulates."
            )
        return ""

    def _problem_of_build(self) -> str:
        get = self._how_to_get_another()
        # First, because with venv this Python can fetch one that fits.
        if not self.venv:
            if "debian" in self.family.split():
                return f"This Python lacks venv. Run: sudo apt install python{self.version}-venv"
            return f"This Python lacks the module ensurepip. {get}."
        if self.version != VERSION:
            return f"This is Python {self.version}; p2pfleet needs {VERSION}. {get}."
        if not self.standard:
            return f"The wheels need a standard CPython, not PyPy or a free-threaded build. {get}."
        if self.store:
            return (
                "This Python is from the Microsoft Store, and Windows hides its changes to AppData "
                f"and the registry from other programs. {get}."
            )
        return ""

    def _how_to_get_another(self) -> str:
        if self.system == "win32":
            return f"Run 'py install {VERSION}', or get that version from python.org"
        if self.system == "darwin":
            return f"Install Python {VERSION} from python.org"
        commands = (_PACKAGES[one] for one in self.family.split() if one in _PACKAGES)
        return next(commands, f"Install Python {VERSION} with your package manager or conda")

    def can_fetch_another(self) -> bool:
        """Return whether only its version or build is wrong, so that it can install uv."""
        return not self._replace(version=VERSION, standard=True).problem()


def _family() -> str:
    with suppress(OSError):
        text = Path("/etc/os-release").read_text("utf-8", "replace")
        return " ".join(re.findall(r"(?m)^ID(?:_LIKE)?=[\"']?([\w .-]*)", text))
    return ""


def fetched_python(ours: Installation) -> list[str]:
    """Return the command of the Python that was fetched, or an empty list."""
    name = "python.exe" if WINDOWS else "bin/python3"
    return [str(one) for one in ours.pythons.glob(f"cpython-{VERSION}.*/{name}")][:1]


def fetch_python(ours: Installation) -> list[str]:
    """Download a Python that fits, with the pinned uv, which knows its hash."""
    claim(ours)
    print(f"Fetching Python {VERSION} into {ours.pythons}", flush=True)
    with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
        download_tools(Path(scratch), only="uv")
        # Other programs do not see it: it gets no entry in PATH or in the registry.
        install = ("python", "install", "--reinstall", "--no-bin", "--no-registry")
        place = ("--install-dir", ours.pythons, f"cpython@{VERSION}")
        uv, connection = program(Path(scratch), "uv"), connection_of_pip(Path(scratch))
        run("Downloading Python", uv, *install, *place, more=connection)
    command = fetched_python(ours)
    run("Starting that Python", *command, CLONE / "install.py", "--check")
    return command


def other_python(ours: Installation, problem: str, fetch: bool = True) -> list[str]:
    """Return the command of a Python that fits: an installed one, or else one that is fetched."""
    named = ["py", f"-{VERSION}"] if WINDOWS else [f"python{VERSION}"]
    for command in filter(None, (fetched_python(ours), named)):
        if succeeds(*command, CLONE / "install.py", "--check"):
            return command
    # The Pythons that uv fetches are unsigned.
    if not (fetch and Python.this().can_fetch_another()) or smart_app_control():
        raise Failure(problem)
    try:
        with redirect_stdout(sys.stderr):
            return fetch_python(ours)
    except (Failure, OSError) as error:
        raise Failure(f"{error}\n\nNo other Python could be fetched. {problem}") from error
