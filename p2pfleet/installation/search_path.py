"""Add the command's folder to PATH, in a shell's start-up file or in the registry."""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import sys
from pathlib import Path

from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
)
from p2pfleet.installation.tools import (
    say,
)

REGISTRY = "the Path of your account"


def changed_places(ours: Installation) -> list[str]:
    """Return where the installer has changed PATH."""
    return os.fsdecode(ours.marker.read_bytes()).splitlines()


def offer_command(ours: Installation, change_path: bool) -> None:
    """Make a new terminal find the command, or say how to."""
    folder = ours.command.parent
    if any(_same(entry, folder) for entry in os.get_exec_path()):
        first = shutil.which("p2pfleet")
        if first and not _same(os.path.dirname(first), folder):
            say(f"Another p2pfleet comes first in your PATH: {first}")
        return
    place = (REGISTRY if WINDOWS else shell_profile()) if change_path else ""
    try:
        if place and add_to_path(folder, place):
            ours.marker.write_bytes(os.fsencode("\n".join([*changed_places(ours), place])))
    except OSError as error:
        say(f"Cannot change {place}: {error.strerror}.")
        place = ""
    if place:
        say(f"{folder} is now in {place}. Open a new terminal first.")
    else:
        how = "Settings, 'Edit environment variables'" if WINDOWS else _export(folder)
        say(f"{folder} is not in your PATH. Add it: {how}")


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
    if sys.platform == "win32":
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
                ctypes.windll.user32.SendMessageTimeoutW(
                    0xFFFF, 0x1A, 0, "Environment", 2, 5000, None
                )
        return value.split(";") if value else []
    return []


def _same(entry: str, folder: Path) -> bool:
    return Path(os.path.expandvars(entry)) == folder
