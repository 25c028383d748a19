"""The files of p2pfleet under one prefix.

``PREFIX/lib/p2pfleet`` is a virtual environment without packages, whose Python the command, the
service and the launcher name. Each version is a complete environment in ``versions/N``. The file
``current`` names the one that this Python loads, so a switch is one rename on every system.

Releases up to 0.5.0 were installed into the outer environment itself, and have the empty name.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

WINDOWS = sys.platform == "win32"


class Installation:
    """The paths under ``prefix``. They need not exist."""

    def __init__(self, prefix: Path) -> None:
        self.prefix = prefix
        self.environment = prefix / "lib" / "p2pfleet"
        self.command = prefix / "bin" / ("p2pfleet.exe" if WINDOWS else "p2pfleet")
        self.batch_file = prefix / "bin" / "p2pfleet.cmd"
        self.python = program(self.environment, "python")
        self.pythons = self.environment / "python"  # for an interpreter that was fetched
        self.versions = self.environment / "versions"
        self.pointer = self.environment / "current"
        self.journal = self.environment / "upgrade.json"
        self.origin = self.environment / "origin.txt"  # a project's page names it as the source
        self.last_offer = self.environment / "offer.txt"  # the version that the source last had
        # Locked by the installer; by its step that switches; and while stopped nodes must wait.
        self.install_lock = self.environment / "install.lock"
        self.switch_lock = self.environment / "switch.lock"
        self.nodes_lock = self.environment / "nodes.lock"
        self.new_marker = self.environment / ".installed"

    @property
    def marker(self) -> Path:
        """The file that proves that the folder is ours, and lists where PATH was changed.

        The installers up to 0.5.0, which would downgrade, accept only the old name.
        """
        old = self.environment / ".installed-by-make"
        return old if os.path.isfile(old) else self.new_marker

    def current(self) -> str:
        """Return the name of the version in use."""
        with suppress(FileNotFoundError):
            return self.pointer.read_text("ascii")
        return ""

    def folder(self, name: str) -> Path:
        """Return the environment of a version."""
        return self.versions / name if name else self.environment

    def package(self, name: str) -> Path | None:
        """Return the folder ``p2pfleet`` of a version, if it has one."""
        pattern = f"{'Lib' if WINDOWS else 'lib/python*'}/site-packages/p2pfleet"
        return next(self.folder(name).glob(pattern), None)

    def source(self) -> str:
        """Return the address or path that the current version came from, or ""."""
        for file in (self.folder(self.current()) / "source.txt", self.origin):
            with suppress(FileNotFoundError):
                return os.fsdecode(file.read_bytes()).strip()
        return ""


def own_installation() -> Installation | None:
    """Return the installation that this code is part of, if the installer made it."""
    for folder in Path(os.path.abspath(__file__)).parents:
        if folder.parts[-3:] == ("lib", "p2pfleet", "versions"):
            return Installation(folder.parents[2])
    return None


def stable_python() -> Path:
    """Return the interpreter for a service or a launcher, which stays valid after an upgrade."""
    installation = own_installation()
    return Path(sys.executable) if installation is None else installation.python


def default_prefix() -> Path:
    """Return the prefix for a user who names none."""
    if WINDOWS:
        local = os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local"
        return Path(local, "Programs", "p2pfleet")
    return Path.home() / ".local"


def program(environment: Path, name: str) -> Path:
    """Return the file of a virtual environment's command."""
    return environment / "Scripts" / f"{name}.exe" if WINDOWS else environment / "bin" / name
