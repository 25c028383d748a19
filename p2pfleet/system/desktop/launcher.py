"""Add p2pfleet to the user's applications: a desktop entry, a Start menu shortcut, or an app."""

import plistlib
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import platformdirs

from p2pfleet.system.desktop.entry import check_printable, entry_text

NAME: Final = "p2pfleet"
MENU: Final = {"win32": "the Start menu", "darwin": "Spotlight"}.get(
    sys.platform, "the applications menu"
)
"""Where a user finds the launcher."""
_ABOUT = "Show and control what this machine computes"


def launcher_path() -> Path:
    """Return where this user's launcher is, or would be."""
    if sys.platform == "win32":
        from win32com.shell import shell, shellcon

        create = 0x8000  # CSIDL_FLAG_CREATE
        path = Path(shell.SHGetFolderPath(0, shellcon.CSIDL_PROGRAMS | create, 0, 0), f"{NAME}.lnk")
    elif sys.platform == "darwin":
        path = Path.home() / "Applications" / f"{NAME}.app"
    else:
        path = platformdirs.user_data_path("applications") / f"{NAME}.desktop"
    return path


def add_launcher(python: Path, arguments: Sequence[str], icon: Path) -> Path:
    """Write a launcher that runs ``python`` without a terminal, in place of an earlier one.

    ``icon`` is an SVG file, which only Linux uses.

    Raises:
        OSError: It cannot be written.
        P2pfleetError: A path contains a control character.
    """
    path, command = launcher_path(), [str(python), *arguments]
    for word in (*command, str(path)):
        check_printable(word)
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".lnk":
        _write_shortcut(path, python.with_name("pythonw.exe"), arguments)
    elif path.suffix == ".app":
        _write_app(path, command)
    else:
        kept = shutil.copyfile(icon, path.with_suffix(".svg"))  # an upgrade moves the original
        text = entry_text(command, Name=NAME, Comment=_ABOUT, Icon=str(kept), Categories="Utility;")
        path.write_text(text, encoding="utf-8")
    return path


def remove_launcher() -> Path | None:
    """Delete this user's launcher, and return its path if there was one. Raises OSError."""
    path = launcher_path()
    if not path.exists():
        return None
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.with_suffix(".svg").unlink(missing_ok=True)
        path.unlink()
    return path


def _write_shortcut(path: Path, program: Path, arguments: Sequence[str]) -> None:
    if sys.platform == "win32":
        import pythoncom
        from win32com.shell import shell

        try:
            link: Any = pythoncom.CoCreateInstance(
                shell.CLSID_ShellLink, None, pythoncom.CLSCTX_INPROC_SERVER, shell.IID_IShellLink
            )
            link.SetPath(str(program))
            link.SetArguments(subprocess.list2cmdline(arguments))
            link.SetDescription(_ABOUT)
            # Windows cannot delete a folder that a process works in, such as the browser.
            link.SetWorkingDirectory(str(Path.home()))
            link.QueryInterface(pythoncom.IID_IPersistFile).Save(str(path), True)
        except pythoncom.com_error as error:
            raise OSError(str(error)) from error


def _write_app(path: Path, command: Sequence[str]) -> None:
    script = path / "Contents" / "MacOS" / NAME
    script.parent.mkdir(parents=True, exist_ok=True)
    script.write_text(f"#!/bin/sh\nexec {shlex.join(command)}\n", encoding="utf-8")
    script.chmod(0o755)
    about = {
        "CFBundleName": NAME,
        "CFBundleExecutable": NAME,
        "CFBundleIdentifier": f"{NAME}.launcher",
        "CFBundlePackageType": "APPL",
        "LSUIElement": True,  # it opens a browser and ends, so it needs no place in the Dock
        # A script has no architecture, and would otherwise start under Rosetta.
        "LSArchitecturePriority": ["arm64", "x86_64"],
    }
    (path / "Contents" / "Info.plist").write_bytes(plistlib.dumps(about))
