"""Run pip, uv and Python for the installer.

pip downloads every package, so that the user's mirror, proxy, certificates and credentials apply.
uv, which reads none of pip's settings, only unpacks them. Python itself downloads nothing, because
python.org's build for macOS has no root certificates.
"""

from __future__ import annotations

import ast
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
_PIP_ADVICE = (
    "If this network needs a mirror, a proxy or its own certificate authority, set pip's "
    "index-url, proxy or cert, as in: python3 -m pip config set global.index-url URL"
)


class Failure(Exception):
    """The text says what went wrong and what to do."""


def say(text: str) -> None:
    """Print a line. A closed terminal or a full disk must not interrupt an upgrade."""
    with suppress(OSError):
        print(text, flush=True)


def download_tools(
    scratch: Path, only: str = "", source: tuple[str, ...] = (), python: str | Path = sys.executable
) -> None:
    """Make an environment in ``scratch`` with the build tools, or with ``only`` one of them."""
    run("Creating a temporary environment", python, "-m", "venv", scratch)
    wanted = tool_pins(scratch, only)
    step = f"{'Unpacking' if source else 'Downloading'} {only or 'the build tools'}"
    run_pip(step, scratch, "install", "--only-binary", ":all:", *source, *HASHED, "-r", wanted)


def tool_pins(scratch: Path, only: str) -> Path:
    """Write the requirements for the build tools, or for ``only`` one, and return the file."""
    pins = re.split(r"(?m)^(?=\w)", (CLONE / "requirements" / "build.txt").read_text("utf-8"))
    wanted = scratch / "tools.txt"
    wanted.write_text("".join(pin for pin in pins if pin.startswith(only and f"{only}==")), "utf-8")
    return wanted


def run_pip(step: str, scratch: Path, *arguments: str | Path) -> None:
    """Run the pip of ``scratch``. Raises :class:`Failure`."""
    try:
        run(step, program(scratch, "python"), "-m", "pip", *arguments)
    except Failure as error:
        if "--no-index" in arguments or not re.search("No matching|Retrying|HTTP", str(error)):
            raise
        raise Failure(f"{error}\n{_PIP_ADVICE}") from error


def connection_of_pip(scratch: Path) -> dict[str, str]:
    """Return the variables that give uv the proxy and the certificates that pip uses."""
    listed = run("", program(scratch, "python"), "-m", "pip", "config", "list")
    settings = dict(re.findall(r"(?m)^(\S+)=(['\"].*['\"])\s*$", listed))

    def setting(name: str) -> str:
        keys = (f"{section}.{name}" for section in (":env:", "install", "global"))
        return next((str(ast.literal_eval(settings[key])) for key in keys if key in settings), "")

    variables = {}
    if proxy := setting("proxy"):
        names = ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY")
        variables = dict.fromkeys(names, proxy if "://" in proxy else f"http://{proxy}")
    bundles = (setting("cert"), os.getenv("REQUESTS_CA_BUNDLE"), os.getenv("CURL_CA_BUNDLE"))
    if cert := os.path.expanduser(next(filter(None, bundles), "")):
        variables["SSL_CERT_DIR" if os.path.isdir(cert) else "SSL_CERT_FILE"] = cert
    return variables


def run(
    step: str, *command: str | Path, folder: Path | None = None, more: dict[str, str] | None = None
) -> str:
    """Announce ``step``, run a command, and return its output. Raises :class:`Failure`.

    The command gets the ``more`` variables beside this process's.
    """
    if step:
        say(f"  {step}")
    # With the user's PYTHONPATH, pip would count packages outside the environment as installed.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables.update(PYTHONUTF8="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_USER="0")
    # A site's constraints are for its users' own environments, and would contradict the pins.
    variables.update(more or {}, PIP_NO_CACHE_DIR="1", PIP_CONSTRAINT=os.devnull)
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
