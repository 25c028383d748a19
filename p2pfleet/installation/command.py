"""Claim a prefix, and put the command ``p2pfleet`` into its ``bin``."""

from __future__ import annotations

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

from p2pfleet.installation.files import remove, write
from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
    program,
)
from p2pfleet.installation.tools import (
    Failure,
    run,
    succeeds,
)

LINK_TARGET = "../lib/p2pfleet/bin/p2pfleet"
BATCH_FILE = b'@"%~dp0..\\lib\\p2pfleet\\Scripts\\python.exe" -P -m p2pfleet %*\r\n'
# A shell script, because Python itself may be gone.
_SCRIPT = """#!/bin/sh
[ -x {python} ] && exec {python} -P {start} "$@"
printf '%s\\n' {missing} >&2
exit 1
"""


def claim(ours: Installation) -> None:
    """Create the installation's folders. Raises :class:`Failure` if other files are there."""
    for place, is_ours in (
        (ours.environment, ours.marker.is_file()),
        (ours.command, _command_is_ours(ours)),
        (ours.batch_file, _batch_file_is_ours(ours)),
    ):
        if os.path.lexists(place) and not is_ours and not _is_empty(place):
            raise Failure(
                f"{place} exists and was not made by this installer. "
                "Move it, or choose another PREFIX."
            )
    try:
        ours.environment.mkdir(parents=True, exist_ok=True)
        ours.command.parent.mkdir(exist_ok=True)
        ours.marker.touch()
    except OSError as error:
        raise Failure(
            f"Cannot write to {ours.prefix}: {error.strerror}. "
            "Choose another PREFIX, or run as a user who can write there."
        ) from error


def make_command(ours: Installation) -> Path:
    """Put the command into PREFIX/bin, run it, and return its file."""
    inner = program(ours.environment, "p2pfleet")
    if not WINDOWS:
        repair = shlex.quote(str(ours.environment / "repair.py"))
        missing = f"error: p2pfleet's Python has been removed. Repair it with: python3 {repair}"
        words = {"python": ours.python, "start": ours.environment / "start.py", "missing": missing}
        script = _SCRIPT.format(**{name: shlex.quote(str(one)) for name, one in words.items()})
        write(inner, os.fsencode(script), executable=True)
        if not _command_is_ours(ours):
            ours.command.symlink_to(LINK_TARGET)
        run("", ours.command, "--version")
        return ours.command
    # Existing files stay as they are, since one of them may be running this upgrade.
    if not _batch_file_is_ours(ours):
        write(ours.batch_file, BATCH_FILE)
    # The launcher is unsigned. Where it may run, it is the better command: cmd.exe parses a
    # batch file's arguments again, and asks a question after Ctrl-C.
    if not smart_app_control():
        if not _command_is_ours(ours):
            write(ours.command, inner.read_bytes())
        if succeeds(ours.command, "--version"):
            return ours.command
    remove(ours.command)
    batch = (os.environ.get("COMSPEC", "cmd"), "/d", "/c", f".\\{ours.batch_file.name}")
    run("Starting p2pfleet", *batch, "--version", folder=ours.batch_file.parent)
    return ours.batch_file


def command_files(ours: Installation) -> list[Path]:
    """Return the files in PREFIX/bin that the installer made."""
    made = {ours.command: _command_is_ours(ours), ours.batch_file: _batch_file_is_ours(ours)}
    return [file for file in made if made[file]]


def _is_empty(place: Path) -> bool:
    return place.is_dir() and not any(place.iterdir())


def _batch_file_is_ours(ours: Installation) -> bool:
    return ours.batch_file.is_file() and ours.batch_file.read_bytes() == BATCH_FILE


def _command_is_ours(ours: Installation) -> bool:
    if WINDOWS:
        python = str(ours.python).lower()
        return ours.command.is_file() and (
            python in ours.command.read_bytes().decode(errors="ignore").lower()
        )
    return ours.command.is_symlink() and os.readlink(ours.command) == LINK_TARGET


def smart_app_control() -> bool:
    """Return whether Windows blocks unsigned programs (1), or may soon decide to (2)."""
    if sys.platform == "win32":
        import winreg

        policy = r"SYSTEM\CurrentControlSet\Control\CI\Policy"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, policy) as key:
            return winreg.QueryValueEx(key, "VerifiedAndReputablePolicyState")[0] in (1, 2)
    return False
