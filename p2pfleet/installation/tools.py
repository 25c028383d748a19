"""Run pip, uv and Python for the installer.

All downloads are left to pip and uv. python.org's Python for macOS has no root certificates.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from p2pfleet.installation.layout import (
    WINDOWS,
    program,
)

CLONE = Path(__file__).resolve().parents[2]
HASHED = ("--no-deps", "--require-hashes")


class Failure(Exception):
    """The text says what went wrong and what to do."""


def say(text: str) -> None:
    """Print a line. A closed terminal or a full disk must not interrupt an upgrade."""
    with suppress(OSError):
        print(text, flush=True)


def download_tools(scratch: Path, only: str = "", source: tuple[str, ...] = ()) -> None:
    """Make an environment in ``scratch`` with the build tools, or with ``only`` one of them."""
    run("Creating a temporary environment", sys.executable, "-m", "venv", scratch)
    pins = re.split(r"(?m)^(?=\w)", (CLONE / "requirements" / "build.txt").read_text("utf-8"))
    wanted = scratch / "tools.txt"
    wanted.write_text("".join(pin for pin in pins if pin.startswith(only and f"{only}==")), "utf-8")
    pip = (program(scratch, "python"), "-m", "pip", "install", "--only-binary", ":all:")
    step = f"{'Unpacking' if source else 'Downloading'} {only or 'the build tools'}"
    run(step, *pip, *source, *HASHED, "-r", wanted)


def run(step: str, *command: str | Path, folder: Path | None = None) -> str:
    """Announce ``step``, run a command, and return its output. Raises :class:`Failure`."""
    if step:
        say(f"  {step}")
    # With the user's PYTHONPATH, pip would count packages outside the environment as installed.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables.update(PYTHONUTF8="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_USER="0")
    variables["PIP_NO_CACHE_DIR"] = "1"
    # uv's own roots lack those of a company's proxy, but a bare container has no others.
    if sys.platform != "linux" or any(Path("/etc/ssl/certs").glob("*.crt")):
        variables.setdefault("UV_SYSTEM_CERTS", "1")
    folder = folder or CLONE
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, check=False)
    if done.returncode != 0:
        output = (done.stdout + done.stderr).decode(errors="replace").strip()[-3000:]
        step = step or str(command[0])
        raise Failure(f"{output}\n\n{step} failed. Fix the error above and run this again.")
    return done.stdout.decode(errors="replace")


def succeeds(*command: str | Path) -> bool:
    """Return whether a command can be run and exits with 0."""
    try:
        run("", *command)
    except (Failure, OSError):
        return False
    return True


def hand_over(*command: str | Path, shielded: bool = False) -> int:
    """Run a program in this terminal until it ends. Ctrl-C reaches it, and it decides.

    A ``shielded`` program gets no Ctrl-C, and on Linux and macOS outlives the terminal.
    """
    # A handler, because the program would inherit SIG_IGN.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        flags = 0x200 if shielded and WINDOWS else 0  # CREATE_NEW_PROCESS_GROUP
        code = subprocess.call(command, start_new_session=shielded, creationflags=flags)
    finally:
        signal.signal(signal.SIGINT, before)
    return code if code >= 0 else 128 - code
