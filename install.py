#!/usr/bin/env python3
"""Install p2pfleet from this clone, with pinned dependencies, or remove it.

The environment is PREFIX/lib/p2pfleet, and the command is in PREFIX/bin.
"""

# Only the standard library of Python 3.8: an old Python must be able to fetch a newer one.
# All downloads are left to pip and uv. python.org's Python for macOS has no root certificates.
from __future__ import annotations

import argparse
import importlib.util
import os
import platform
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import NamedTuple

CLONE = Path(__file__).resolve().parent
WINDOWS = sys.platform == "win32"
# In order of preference. The first is fetched if none is installed.
VERSIONS = ("3.13", "3.14", "3.12", "3.11")
# libp2p needs these two, which are published as sources only. Both are pure Python.
ONLY_WHEELS = ("--only-binary", ":all:", "--no-binary", "varint", "--no-binary", "python-baseconv")
HASHED = ("--no-deps", "--require-hashes")
GLIBC_MINOR = 28
LINK_TARGET = "../lib/p2pfleet/bin/p2pfleet"
BATCH_FILE = b'@"%~dp0..\\lib\\p2pfleet\\Scripts\\python.exe" -P -m p2pfleet %*\r\n'
REGISTRY = "the Path of your account"
# Loads the compiled modules that a node needs.
LIBRARIES = "import p2pfleet.cli.node.run, p2pfleet.adapters.network.assembly, onnxruntime"


class Failure(Exception):
    """The text says what went wrong and what to do."""


class Running(Failure):
    """The installation cannot be changed now, but it can be used."""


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
        )

    def problem(self) -> str:
        """Return why p2pfleet cannot be installed with this Python, with the remedy, or ""."""
        get = {
            "win32": f"Run 'py install {VERSIONS[0]}', or get that version from python.org",
            "darwin": f"Install Python {VERSIONS[0]} from python.org",
        }.get(self.system, f"Install Python {VERSIONS[0]} with your package manager or conda")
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
        if self.system == "win32" and self.machine != "win-amd64":
            return (
                "This Python is for Windows on ARM, for which some dependencies have no wheels. "
                "Use WSL 2, or try the x86-64 Python, which Windows 11 emulates."
            )
        if self.version not in VERSIONS:
            return f"This is Python {self.version}; p2pfleet needs 3.11 to 3.14. {get}."
        if not self.standard:
            return f"The wheels need a standard CPython, not PyPy or a free-threaded build. {get}."
        if self.store:
            return (
                "This Python is from the Microsoft Store, and Windows hides its changes to AppData "
                f"and the registry from other programs. {get}."
            )
        if not self.venv:
            return "This Python lacks venv. On Debian or Ubuntu: sudo apt-get install python3-venv"
        return ""

    def can_fetch_another(self) -> bool:
        """Return whether only its version or build is wrong, so that it can install uv."""
        return not self._replace(version=VERSIONS[0], standard=True).problem()


class Installation:
    """The files of p2pfleet under one prefix."""

    def __init__(self, prefix: Path) -> None:
        self.prefix = prefix
        self.environment = prefix / "lib" / "p2pfleet"
        self.command = prefix / "bin" / ("p2pfleet.exe" if WINDOWS else "p2pfleet")
        self.batch_file = prefix / "bin" / "p2pfleet.cmd"
        self.python = _program(self.environment, "python")
        self.pythons = self.environment / "python"  # for an interpreter that was fetched
        # Proves that the folder is ours, and lists where PATH was changed. 0.2.0 used this name.
        self.marker = self.environment / ".installed-by-make"

    def install(self, change_path: bool, origin: str, source: tuple[str, ...] = ()) -> None:
        """Install it. ``source`` has the options of pip and uv that replace the index."""
        self._claim()
        print(f"Installing p2pfleet into {self.environment}", flush=True)
        with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
            self._fill_environment(Path(scratch), source)
        record = self.environment / "origin.txt"  # a project's page names it as the source
        record.unlink(missing_ok=True)
        if origin:
            record.write_bytes(os.fsencode(origin + "\n"))
        command = self._make_command()
        self._check_libraries()
        print(f"Installed {command}")
        self._offer_command(change_path)

    def fetched_python(self) -> list[str]:
        """Return the command of the Python that was fetched, or an empty list."""
        program = "python.exe" if WINDOWS else "bin/python3"
        return [str(one) for one in self.pythons.glob(f"cpython-3.*.*/{program}")][:1]

    def fetch_python(self) -> list[str]:
        """Download a Python that fits, with the pinned uv, which knows its hash."""
        self._claim()
        print(f"Fetching Python {VERSIONS[0]} into {self.pythons}", flush=True)
        with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
            _download_tools(Path(scratch), only="uv")
            # Other programs do not see it: it gets no entry in PATH or in the registry.
            install = ("python", "install", "--reinstall", "--no-bin", "--no-registry")
            place = ("--install-dir", self.pythons, f"cpython@{VERSIONS[0]}")
            _run("Downloading Python", _program(Path(scratch), "uv"), *install, *place)
        command = self.fetched_python()
        _run("Starting that Python", *command, CLONE / "install.py", "--check")
        return command

    def _claim(self) -> None:
        for place, ours in (
            (self.environment, self.marker.is_file()),
            (self.command, self._command_is_ours()),
            (self.batch_file, self._batch_file_is_ours()),
        ):
            if os.path.lexists(place) and not ours:
                raise Failure(
                    f"{place} exists and was not made by this installer. "
                    "Move it, or choose another PREFIX."
                )
        self._require_stopped()
        try:
            self.environment.mkdir(parents=True, exist_ok=True)
            self.command.parent.mkdir(exist_ok=True)
            self.marker.touch()
        except OSError as error:
            raise Failure(
                f"Cannot write to {self.prefix}. "
                "Choose another PREFIX, or run as a user who can write there."
            ) from error

    def uninstall(self) -> None:
        if not self.marker.is_file():
            raise Failure(
                f"p2pfleet is not installed in {self.prefix}. "
                "Give the PREFIX that you installed with."
            )
        self._require_stopped()
        for place in self._changed_places():
            remove_from_path(self.command.parent, place)
        if self._command_is_ours():
            self.command.unlink()
        if self._batch_file_is_ours():
            self.batch_file.unlink()
        self._empty_environment()
        self.marker.unlink()
        if self.environment.is_symlink():
            self.environment.unlink()
        else:
            self.environment.rmdir()
        if WINDOWS and self.prefix == default_prefix():
            for folder in (self.command.parent, self.environment.parent, self.prefix):
                with suppress(OSError):
                    folder.rmdir()
        print(f"Removed p2pfleet from {self.prefix}. Data folders and identities are kept.")
        for folder in kept_folders():
            print(f"{folder} has results of --local, with their inputs. You may delete it.")

    def _fill_environment(self, scratch: Path, source: tuple[str, ...]) -> None:
        tools, python = _program(scratch, "python"), self.python
        _download_tools(scratch, source=source)
        build = ("-m", "hatchling", "build", "--target", "wheel", "--directory", scratch)
        _run("Building p2pfleet", tools, *build)
        # A working environment is upgraded in place, so a failed download leaves it working.
        if not _succeeds(python, "-c", ""):
            self._empty_environment(keep=self.pythons.name)
            # Not by uv: venv copies Python's own python.exe and pythonw.exe, which are signed.
            venv = (sys.executable, "-m", "venv", "--without-pip", self.environment)
            _run("Creating the environment", *venv)
        # Files are copied, not linked, so that the installation does not depend on uv's cache.
        uv = (_program(scratch, "uv"), "pip", "install", "--link-mode", "copy", "--python", python)
        # Relative names, because uv splits these arguments at spaces.
        release = (
            "--build-constraints",
            "requirements/build.txt",
            "-r",
            "requirements/release.txt",
        )
        step = f"{'Unpacking' if source else 'Downloading'} the dependencies"
        _run(step, *uv, *source, *HASHED, *ONLY_WHEELS, *release)
        _run("Installing p2pfleet", *uv, "--no-deps", "--reinstall", *scratch.glob("*.whl"))
        # Sandboxes write no bytecode, and a service may run as a user who cannot. On Windows the
        # owner runs the node, and writing thousands of files ahead of time is slow.
        sources = self.environment / ("Lib/site-packages/p2pfleet" if WINDOWS else "lib")
        _succeeds(python, "-m", "compileall", "-qq", "-j", "0", sources)

    def _empty_environment(self, keep: str = "") -> None:
        """Remove all but the marker, so that an interrupted removal can be repeated."""
        folder = str(self.environment)
        if WINDOWS and not folder.startswith("\\\\"):
            folder = "\\\\?\\" + folder  # some names may exceed 260 characters
        for entry in Path(folder).iterdir():
            if entry.name in (self.marker.name, keep):
                continue
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink()

    def _make_command(self) -> Path:
        """Put the command into PREFIX/bin, run it, and return its file."""
        self.command.unlink(missing_ok=True)
        if not WINDOWS:
            self.command.symlink_to(LINK_TARGET)
            _run("Starting p2pfleet", self.command, "--version")
            return self.command
        self.batch_file.write_bytes(BATCH_FILE)
        # The launcher is unsigned. Where it may run, it is the better command: cmd.exe parses a
        # batch file's arguments again, and asks a question after Ctrl-C.
        if not smart_app_control():
            shutil.copy(_program(self.environment, "p2pfleet"), self.command)
            if _succeeds(self.command, "--version"):
                return self.command
            self.command.unlink()
        batch = (os.environ.get("COMSPEC", "cmd"), "/d", "/c", f".\\{self.batch_file.name}")
        try:
            _run("Starting p2pfleet", *batch, "--version", folder=self.batch_file.parent)
        except Failure:
            self._check_libraries()  # which may know the reason
            raise
        return self.batch_file

    def _batch_file_is_ours(self) -> bool:
        return self.batch_file.is_file() and self.batch_file.read_bytes() == BATCH_FILE

    def _command_is_ours(self) -> bool:
        if WINDOWS:
            python = str(self.python).lower()
            return self.command.is_file() and (
                python in self.command.read_bytes().decode(errors="ignore").lower()
            )
        return self.command.is_symlink() and os.readlink(self.command) == LINK_TARGET

    def _require_stopped(self) -> None:
        """Refuse to begin what cannot be finished: Windows locks the files of a running program."""
        for name in ("python", "pythonw") if WINDOWS else ():
            try:
                _program(self.environment, name).open("r+b").close()
            except FileNotFoundError:
                continue
            except PermissionError as error:
                raise Running(
                    f"p2pfleet is running from {self.environment}, or you cannot write there. "
                    "Stop its nodes and commands, then try again."
                ) from error

    def _check_libraries(self) -> None:
        try:
            _run("Loading its libraries", self.python, "-I", "-Xutf8", "-c", LIBRARIES)
        except Failure as error:
            if WINDOWS and (advice := dll_advice(str(error))):
                raise Failure(f"{error}\n{advice}") from error
            raise

    def _changed_places(self) -> list[str]:
        return os.fsdecode(self.marker.read_bytes()).splitlines()

    def _offer_command(self, change_path: bool) -> None:
        folder = self.command.parent
        if any(_same(entry, folder) for entry in os.get_exec_path()):
            first = shutil.which("p2pfleet")
            if first and not _same(os.path.dirname(first), folder):
                print(f"Another p2pfleet comes first in your PATH: {first}")
            return
        place = (REGISTRY if WINDOWS else shell_profile()) if change_path else ""
        try:
            if place and add_to_path(folder, place):
                self.marker.write_bytes(os.fsencode("\n".join([*self._changed_places(), place])))
        except OSError as error:
            print(f"Cannot change {place}: {error.strerror}.")
            place = ""
        if place:
            print(f"{folder} is now in {place}. Open a new terminal first.")
        else:
            how = "Settings, 'Edit environment variables'" if WINDOWS else _export(folder)
            print(f"{folder} is not in your PATH. Add it: {how}")


def default_prefix() -> Path:
    if WINDOWS:
        local = os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local"
        return Path(local, "Programs", "p2pfleet")
    return Path.home() / ".local"


def kept_folders() -> list[Path]:
    """Return what ``p2pfleet kept list`` shows, without needing a working installation."""
    usual = Path.home() / ("Library/Caches" if sys.platform == "darwin" else ".cache")
    caches = {Path(one, "p2pfleet") for one in (usual, os.environ.get("XDG_CACHE_HOME") or usual)}
    if WINDOWS:
        caches = {default_prefix().parents[1] / "p2pfleet-cache"}
    homes = {cache / "local" for cache in caches}
    homes.update(Path(tempfile.gettempdir()).glob("p2pfleet-local-*"))
    if os.environ.get("P2PFLEET_LOCAL_DIR"):
        homes.add(Path(os.environ["P2PFLEET_LOCAL_DIR"]).expanduser())
    found: list[Path] = []
    for home in homes:
        with suppress(OSError):
            found += home.glob("[0-9a-f]" * 12 + "-[0-9]*")
    return sorted(found)


def smart_app_control() -> bool:
    """Return whether Windows blocks unsigned programs (1), or may soon decide to (2)."""
    if sys.platform != "win32":
        return False
    import winreg

    policy = r"SYSTEM\CurrentControlSet\Control\CI\Policy"
    with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, policy) as key:
        return winreg.QueryValueEx(key, "VerifiedAndReputablePolicyState")[0] in (1, 2)
    return False


def dll_advice(output: str) -> str:
    """Return the remedy for a module that Windows did not load, or "" if the cause is unknown."""
    assert sys.platform == "win32"
    import ctypes

    # Python reports only the text of the error, in the language of the system.
    if ctypes.FormatError(4551).rstrip(". \r\n") in output:
        return (
            "Smart App Control, or your organisation's policy, blocked this unsigned module. "
            "Smart App Control has no exceptions: use WSL 2 or a project's page in a browser, or "
            "turn it off in Windows Security, under 'App & browser control'."
        )
    try:
        for library in ("msvcp140", "msvcp140_1") if "DLL" in output else ():
            ctypes.WinDLL(library)
    except OSError:
        return (
            "The Visual C++ Redistributable is missing. Install it: "
            "https://aka.ms/vs/17/release/vc_redist.x64.exe"
        )
    return ""


def origin_of_copy(named: str) -> str:
    """Return the address that this copy came from, without credentials, or ""."""
    if not named and (CLONE / ".git").exists():
        with suppress(Failure, OSError):
            named = _run("", "git", "config", "--get", "remote.origin.url")
    address = "".join(named.strip().splitlines()[:1])
    if re.match(r"(?i)[a-z+]*https?://", address):
        pin = re.search(r"#sha256=[0-9a-fA-F]{64}$", address)
        return re.sub(r"(?<=://)[^/]*@|[?#].*", "", address) + (pin[0] if pin else "")
    return re.sub(r"(://[^/:@]*):[^/]*@", r"\1@", address)  # ssh needs the user's name


def shell_profile() -> str:
    """Return the file that the user's shell reads in a new terminal, or "" if it is unknown."""
    shell, home = os.path.basename(os.environ.get("SHELL", "")), Path.home()
    if shell == "zsh":
        return str(Path(os.environ.get("ZDOTDIR") or home, ".zshrc"))
    if shell == "fish":
        return str(Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config", "fish/config.fish"))
    if shell == "bash" and platform.system() == "Darwin":
        # Terminal starts login shells, which read only the first of these that exists.
        files = [home / name for name in (".bash_profile", ".bash_login", ".profile")]
        return str(next(filter(Path.exists, files), files[0]))
    return str(home / ".bashrc") if shell == "bash" else ""


def add_to_path(folder: Path, place: str) -> bool:
    """Add a folder to PATH in the registry or in a shell's file; return False if it is there."""
    if place == REGISTRY:
        entries = _registry_path()
        if any(_same(entry, folder) for entry in entries):
            return False
        _registry_path([str(folder), *entries])
        return True
    file = Path(place)
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("a+b") as profile:
        profile.seek(0)
        text = profile.read()
        if _profile_line(folder) in text:
            return False
        profile.write((b"\n" if text[-1:] not in b"\n" else b"") + _profile_line(folder))
    return True


def remove_from_path(folder: Path, place: str) -> None:
    """Undo :func:`add_to_path`."""
    if place == REGISTRY:
        _registry_path([entry for entry in _registry_path() if not _same(entry, folder)])
    elif os.path.exists(place) and _profile_line(folder) in (text := Path(place).read_bytes()):
        Path(place).write_bytes(text.replace(_profile_line(folder), b""))


def _export(folder: Path) -> str:
    return f'export PATH={shlex.quote(str(folder))}:"$PATH"'


def _profile_line(folder: Path) -> bytes:
    return os.fsencode(f"{_export(folder)}  # added by the installer of p2pfleet\n")


def _registry_path(entries: list[str] | None = None) -> list[str]:
    """Return the entries of the user's Path, unexpanded; with ``entries``, replace them."""
    assert sys.platform == "win32"
    import ctypes
    import winreg

    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, "Environment") as key:
        try:
            value, kind = winreg.QueryValueEx(key, "Path")
        except FileNotFoundError:
            value, kind = "", winreg.REG_EXPAND_SZ
        if entries is not None:
            winreg.SetValueEx(key, "Path", 0, kind, ";".join(entries))
            # WM_SETTINGCHANGE to all windows: Explorer passes the new Path to new terminals.
            ctypes.windll.user32.SendMessageTimeoutW(0xFFFF, 0x1A, 0, "Environment", 2, 5000, None)
    return value.split(";") if value else []


def _same(entry: str, folder: Path) -> bool:
    return Path(os.path.expandvars(entry)) == folder


def _program(environment: Path, name: str) -> Path:
    return environment / "Scripts" / f"{name}.exe" if WINDOWS else environment / "bin" / name


def _download_tools(scratch: Path, only: str = "", source: tuple[str, ...] = ()) -> None:
    """Make an environment in ``scratch`` with the build tools, or with ``only`` one of them."""
    _run("Creating a temporary environment", sys.executable, "-m", "venv", scratch)
    pins = re.split(r"(?m)^(?=\w)", (CLONE / "requirements" / "build.txt").read_text("utf-8"))
    wanted = scratch / "tools.txt"
    wanted.write_text("".join(pin for pin in pins if pin.startswith(only and f"{only}==")), "utf-8")
    pip = (_program(scratch, "python"), "-m", "pip", "install", "--only-binary", ":all:")
    step = f"{'Unpacking' if source else 'Downloading'} {only or 'the build tools'}"
    _run(step, *pip, *source, *HASHED, "-r", wanted)


def _packages_in(folder: str) -> Path:
    python = Python.this()
    name = f"python{python.version}-{python.system}-{python.machine}"
    return Path(os.path.abspath(os.path.expanduser(folder)), name)


def download(folder: str) -> None:
    """Save every pinned package, for machines of this kind that have no internet."""
    python, packages = Python.this(), _packages_in(folder)
    # Left to itself, pip takes wheels that may need this machine's newer glibc.
    tags = [*(f"_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)), "2014"] if python.glibc else []
    platforms = [f"--platform=manylinux{tag}_{python.machine}" for tag in tags]
    with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
        _download_tools(Path(scratch), only="setuptools")  # which reads the two source packages
        pip = (_program(Path(scratch), "python"), "-m", "pip", "download", "--no-build-isolation")
        for name, what in (("build", "the build tools"), ("release", "the dependencies")):
            pins = ("-r", f"requirements/{name}.txt", "--dest", packages)
            _run(f"Downloading {what}", *pip, *HASHED, *ONLY_WHEELS, *platforms, *pins)
    print(f"Saved the packages in {packages}")
    print(f"Copy {folder} and this clone. With Python {python.version}: install.py --offline DIR")


def _offline_source(folder: str) -> tuple[str, ...]:
    packages = _packages_in(folder)
    if not packages.is_dir():
        others = ", ".join(sorted(one.name for one in packages.parent.glob("python3.*-*")))
        raise Failure(
            f"{packages.parent} has no packages for {packages.name}"
            f"{', only for ' + others if others else ''}. "
            "Run 'install.py --download DIR' with such a Python on a machine with internet."
        )
    return ("--no-index", "--find-links", packages.as_uri())


def _run(step: str, *command: str | Path, folder: Path | None = None) -> str:
    if step:
        print(f"  {step}", flush=True)
    # With the user's PYTHONPATH, pip would count packages outside the environment as installed.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables.update(PYTHONUTF8="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_USER="0")
    # uv's own roots lack those of a company's proxy, but a bare container has no others.
    if sys.platform != "linux" or any(Path("/etc/ssl/certs").glob("*.crt")):
        variables.setdefault("UV_SYSTEM_CERTS", "1")
    folder = folder or CLONE
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, check=False)
    if done.returncode != 0:
        output = (done.stdout + done.stderr).decode(errors="replace").strip()
        raise Failure(f"{output[-3000:]}\n\n{step} failed. Fix the error above and run this again.")
    return done.stdout.decode(errors="replace")


def _succeeds(*command: str | Path) -> bool:
    try:
        _run("", *command)
    except (Failure, OSError):
        return False
    return True


def _hand_over(*command: str | Path) -> int:
    """Run a program in this terminal until it ends. Ctrl-C reaches it, and it decides."""
    sys.stdout.flush()
    # A handler, because the program would inherit SIG_IGN.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        code = subprocess.call(command)
    finally:
        signal.signal(signal.SIGINT, before)
    return code if code >= 0 else 128 - code


def _other_python(installation: Installation, problem: str, fetch: bool = True) -> list[str]:
    """Return the command of a Python that fits: an installed one, or else one that is fetched."""
    named = (["py", f"-{one}"] if WINDOWS else [f"python{one}"] for one in VERSIONS)
    for command in filter(None, (installation.fetched_python(), *named)):
        if _succeeds(*command, CLONE / "install.py", "--check"):
            return command
    # The Pythons that uv fetches are unsigned.
    if not (fetch and Python.this().can_fetch_another()) or smart_app_control():
        raise Failure(problem)
    try:
        with redirect_stdout(sys.stderr):
            return installation.fetch_python()
    except (Failure, OSError) as error:
        raise Failure(f"{error}\n\nNo other Python could be fetched. {problem}") from error


def _install_and_join(installation: Installation, options: argparse.Namespace) -> int:
    source = () if options.offline is None else _offline_source(options.offline)
    try:
        installation.install(not options.keep_path, origin_of_copy(options.origin), source)
    except Running:
        if options.join is None:
            raise
        print("p2pfleet is running, so the installed version is kept.")
    if options.join is None:
        print("Try it: p2pfleet demo")
        return 0
    # Release 0.3.0, which may be the one that runs, has no `python -m p2pfleet`.
    return _hand_over(
        installation.python, "-I", "-m", "p2pfleet.cli.main", "join", "--", options.join
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--uninstall", action="store_true", help="remove it; data folders are kept")
    parser.add_argument("--prefix", default=str(default_prefix()), help="default: %(default)s")
    parser.add_argument("--keep-path", action="store_true", help="do not change PATH")
    parser.add_argument("--join", metavar="LINK", help="then join this project")
    packages = parser.add_mutually_exclusive_group()
    packages.add_argument("--download", metavar="DIR", help="only save the packages for --offline")
    packages.add_argument("--offline", metavar="DIR", help="install the packages saved there")
    parser.add_argument(
        "--origin", metavar="URL", default="", help="where this copy came from; default: git's"
    )
    parser.add_argument(
        "--print-python", action="store_true", help="only find or fetch a Python that fits"
    )
    parser.add_argument("--check", action="store_true", help="only check that this Python fits")
    options = parser.parse_args()
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    try:
        if not options.prefix:
            raise Failure(f"PREFIX is empty. Name a folder, such as {default_prefix()}.")
        # Not every shell expands the tilde in `make install PREFIX=~/opt`.
        installation = Installation(Path(os.path.abspath(os.path.expanduser(options.prefix))))
        if options.uninstall:
            installation.uninstall()
        elif problem := Python.this().problem():
            if options.check:
                raise Failure(problem)
            other = _other_python(installation, problem, fetch=options.offline is None)
            return _hand_over(*other, "-I", CLONE / "install.py", *sys.argv[1:])
        elif options.print_python:
            print(sys.executable)
        elif options.download is not None:
            download(options.download)
        elif not options.check:
            return _install_and_join(installation, options)
    except (Failure, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("Interrupted. Run the command again to finish.", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
