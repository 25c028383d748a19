#!/usr/bin/env python3
"""Install p2pfleet from this clone, with pinned dependencies, or remove it.

The environment is PREFIX/lib/p2pfleet, and the command is in PREFIX/bin.
"""

# Only the standard library, and syntax that Python 3.8 reads: an old Python must reach `main`.
from __future__ import annotations

import argparse
import importlib.util
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

CLONE = Path(__file__).resolve().parent
WINDOWS = sys.platform == "win32"
VERSIONS = ("3.13", "3.12", "3.11")
# libp2p needs these two, which are published as sources only. Both are pure Python.
ONLY_WHEELS = ("--only-binary", ":all:", "--no-binary", "varint", "--no-binary", "python-baseconv")
LINK_TARGET = "../lib/p2pfleet/bin/p2pfleet"
REGISTRY = "the Path of your account"


class Failure(Exception):
    """The text says what went wrong and what to do."""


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

    @classmethod
    def this(cls) -> Python:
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
        )

    def problem(self) -> str:
        """Return why p2pfleet cannot be installed with this Python, with the remedy, or ""."""
        get = "Install Python 3.13 from python.org" if self.system != "linux" else "Install one"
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
        if self.system == "win32" and self.machine != "win-amd64":
            return (
                "This Python is for Windows on ARM, for which some dependencies have no wheels. "
                "Use WSL 2, or try the x86-64 Python, which Windows 11 emulates."
            )
        if self.version not in VERSIONS:
            return f"This is Python {self.version}; p2pfleet needs 3.11, 3.12 or 3.13. {get}."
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


class Installation:
    """The files of p2pfleet under one prefix."""

    def __init__(self, prefix: Path) -> None:
        self.prefix = prefix
        self.environment = prefix / "lib" / "p2pfleet"
        self.command = prefix / "bin" / ("p2pfleet.exe" if WINDOWS else "p2pfleet")
        # Proves that the folder is ours, and lists where PATH was changed. 0.2.0 used this name.
        self.marker = self.environment / ".installed-by-make"

    def install(self, change_path: bool) -> None:
        for place, ours in (
            (self.environment, self.marker.is_file()),
            (self.command, self._command_is_ours()),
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
        print(f"Installing p2pfleet into {self.environment}", flush=True)
        with tempfile.TemporaryDirectory(prefix="p2pfleet-install-") as scratch:
            self._fill_environment(Path(scratch))
        self.command.unlink(missing_ok=True)
        if WINDOWS:  # links need a privilege there; the launcher holds its interpreter's path
            shutil.copy(_program(self.environment, "p2pfleet"), self.command)
        else:
            self.command.symlink_to(LINK_TARGET)
        self._check_runtime()
        print(f"Installed {self.command}. Try it: p2pfleet demo")
        self._offer_command(change_path)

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

    def _fill_environment(self, scratch: Path) -> None:
        pins = CLONE / "requirements"
        tools, python = _program(scratch, "python"), _program(self.environment, "python")
        hashed = ("--no-deps", "--require-hashes")
        _run("Creating a temporary environment", sys.executable, "-m", "venv", scratch)
        pip = (tools, "-m", "pip", "install", "--only-binary", ":all:")
        _run("Downloading the build tools", *pip, *hashed, "-r", pins / "build.txt")
        build = ("-m", "hatchling", "build", "--target", "wheel", "--directory", scratch)
        _run("Building p2pfleet", tools, *build)
        # A working environment is upgraded in place, so a failed download leaves it working.
        if not _succeeds(python, "-c", ""):
            self._empty_environment()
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
        _run("Downloading the dependencies", *uv, *hashed, *ONLY_WHEELS, *release)
        _run("Installing p2pfleet", *uv, "--no-deps", "--reinstall", *scratch.glob("*.whl"))
        # Sandboxes write no bytecode, and a service may run as a user who cannot. On Windows the
        # owner runs the node, and writing thousands of files ahead of time is slow.
        sources = self.environment / ("Lib/site-packages/p2pfleet" if WINDOWS else "lib")
        _succeeds(python, "-m", "compileall", "-qq", "-j", "0", sources)

    def _empty_environment(self) -> None:
        """Remove all but the marker, so that an interrupted removal can be repeated."""
        folder = str(self.environment)
        if WINDOWS and not folder.startswith("\\\\"):
            folder = "\\\\?\\" + folder  # some names may exceed 260 characters
        for entry in Path(folder).iterdir():
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            elif entry.name != self.marker.name:
                entry.unlink()

    def _command_is_ours(self) -> bool:
        if WINDOWS:
            python = str(_program(self.environment, "python")).lower()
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
                raise Failure(
                    f"p2pfleet is running from {self.environment}, or you cannot write there. "
                    "Stop its nodes and commands, then try again."
                ) from error

    def _check_runtime(self) -> None:
        python = _program(self.environment, "python")
        try:
            _run("Loading ONNX Runtime", python, "-I", "-c", "import p2pfleet, onnxruntime")
        except Failure as error:
            if WINDOWS and "DLL" in str(error):
                raise Failure(
                    "ONNX Runtime cannot load a DLL. Install the Visual C++ Redistributable "
                    "(https://aka.ms/vs/17/release/vc_redist.x64.exe), then run this again."
                ) from error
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


def _run(step: str, *command: str | Path) -> None:
    if step:
        print(f"  {step}", flush=True)
    # With the user's PYTHONPATH, pip would count packages outside the environment as installed.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables.update(PYTHONUTF8="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_USER="0")
    done = subprocess.run(command, cwd=CLONE, env=variables, capture_output=True, check=False)
    if done.returncode != 0:
        output = (done.stdout + done.stderr).decode(errors="replace").strip()
        raise Failure(f"{output[-3000:]}\n\n{step} failed. Fix the error above and run this again.")


def _succeeds(*command: str | Path) -> bool:
    try:
        _run("", *command)
    except (Failure, OSError):
        return False
    return True


def _other_python() -> list[str]:
    """Return the command of an installed Python that fits, or an empty list."""
    for version in VERSIONS:
        command = ["py", f"-{version}"] if WINDOWS else [f"python{version}"]
        if _succeeds(*command, CLONE / "install.py", "--check"):
            return command
    return []


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--uninstall", action="store_true", help="remove it; data folders are kept")
    parser.add_argument("--prefix", default=str(default_prefix()), help="default: %(default)s")
    parser.add_argument("--keep-path", action="store_true", help="do not change PATH")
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
            if options.check or not (other := _other_python()):
                raise Failure(problem)
            return subprocess.call([*other, __file__, *sys.argv[1:]])
        elif not options.check:
            installation.install(change_path=not options.keep_path)
    except (Failure, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("Interrupted. Run the command again to finish.", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
