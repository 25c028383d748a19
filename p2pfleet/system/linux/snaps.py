"""Recognise a browser that is a snap, as Ubuntu's Chromium is, and say what it may do."""

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

STATUS: Final = Path("/proc/self/status")
_OTHER: Final = "install a browser that is not a snap, such as Google Chrome's .deb package."


def snap_name(program: str | None) -> str | None:
    """Return the snap that ``program`` starts, by a link to ``snap`` or as a script."""
    if program is None:
        return None
    path = Path(program)
    with suppress(OSError):
        if path.resolve().name == "snap":
            while (target := path.parent / path.readlink()).name != "snap":
                path = target
            return path.name.partition(".")[0]
        with path.open("rb") as file:
            if found := re.search(rb"(?m)^\s*exec \S*/snap/bin/([\w-]+)", file.read(2**16)):
                return found[1].decode()
    return None


def snap_folder(name: str) -> Path:
    """Return a folder that the snap can write to. Hidden ones in the home folder are closed."""
    return Path.home() / "snap" / name / "common"


def snap_obstacle() -> tuple[str, str] | None:
    """Return why this process cannot start a snap's browser, and the remedy."""
    if sys.platform != "win32" and os.geteuid() == 0:
        return (
            "the browser is a snap, which root cannot run with its sandbox.",
            f"Run the node as another user, or {_OTHER}",
        )
    with suppress(OSError):
        if re.search(rb"(?m)^NoNewPrivs:\s*1", STATUS.read_bytes()):
            return (
                "the browser is a snap, which cannot start in a service with NoNewPrivileges.",
                "For your own service, run 'p2pfleet service install' again. For a system service, "
                + _OTHER,
            )
    return None
