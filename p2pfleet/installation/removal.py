"""Remove the program's files, once nothing but this process runs from them."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfleet.installation.command import command_files
from p2pfleet.installation.files import locked, remove
from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
    default_prefix,
    own_installation,
)
from p2pfleet.installation.search_path import changed_places, remove_from_path
from p2pfleet.installation.tools import (
    Failure,
)

# Paths arrive in variables, so that cmd.exe interprets none of their characters. ping only waits.
_LATER = r"""@echo off
for /l %%i in (1,1,60) do (
  ping -n 2 127.0.0.1
  if defined FILE_0 del /q "%FILE_0%"
  if defined FILE_1 del /q "%FILE_1%"
  rd /s /q "%FOLDER%"
  if not exist "%FOLDER%" if not exist "%FILE_0%" goto done
)
:done
if defined EMPTY rd "%EMPTY%\bin"
if defined EMPTY rd "%EMPTY%\lib"
if defined EMPTY rd "%EMPTY%"
del "%~f0"
"""


@contextmanager
def exclusive(ours: Installation) -> Iterator[None]:
    """Keep other installers out during the block. Raises :class:`Failure` if one is at work."""
    with ExitStack() as stack:
        try:
            stack.enter_context(locked(ours.install_lock))
            with locked(ours.switch_lock):
                pass
        except TimeoutError:
            raise Failure(
                f"Another upgrade of {ours.prefix} is under way. Run this again when it has ended."
            ) from None
        yield


def remove_program(ours: Installation) -> bool:
    """Remove the command, its entry in PATH and all versions.

    Returns:
        ``False`` if Windows deletes the last files only when this process has ended.
    """
    for place in changed_places(ours):
        remove_from_path(ours.command.parent, place)
    commands, marker = command_files(ours), ours.marker
    later = WINDOWS and own_installation() is not None
    # The marker goes last, so that an interrupted removal can be repeated.
    for entry in sorted(ours.environment.iterdir()):
        if entry != marker:
            remove(entry)
    own_prefix = WINDOWS and ours.prefix == default_prefix()
    if later:
        _remove_later(ours, commands, own_prefix)
        return False
    for file in commands:
        file.unlink()
    if left := [one for one in ours.environment.iterdir() if one != marker]:
        raise Failure(
            f"{left[0]} cannot be deleted. Close what uses it, then delete {ours.environment}."
        )
    marker.unlink()
    remove(ours.environment)
    for folder in (ours.command.parent, ours.environment.parent, ours.prefix) if own_prefix else ():
        with suppress(OSError):
            folder.rmdir()
    return True


def _remove_later(ours: Installation, commands: list[Path], own_prefix: bool) -> None:
    variables = {**os.environ, "FOLDER": str(ours.environment), "FILE_0": "", "FILE_1": ""}
    variables.update({f"FILE_{number}": str(file) for number, file in enumerate(commands)})
    variables["EMPTY"] = str(ours.prefix) if own_prefix else ""
    with tempfile.NamedTemporaryFile("w", prefix="p2pfleet-", suffix=".cmd", delete=False) as file:
        file.write(_LATER)
    folder, name = os.path.split(file.name)
    subprocess.Popen(
        [os.environ.get("COMSPEC", "cmd"), "/d", "/v:off", "/c", f".\\{name}"],
        cwd=folder, env={name: value for name, value in variables.items() if value},
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        creationflags=0x08000200,  # CREATE_NO_WINDOW | CREATE_NEW_PROCESS_GROUP
    )  # fmt: skip


def kept_folders() -> list[Path]:
    """Return what ``p2pfleet cache list`` shows, without needing a working installation."""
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
