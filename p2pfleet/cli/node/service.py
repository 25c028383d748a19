"""The ``service`` commands: run a node under systemd, or through :mod:`login_service`."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any, Final

import click
import platformdirs

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.agreement import settle_agreement
from p2pfleet.cli.node.init import agree_option
from p2pfleet.cli.node.login_service import login_service
from p2pfleet.cli.node.systemd_unit import HEADER, STATE_FOLDER, UNIT, folder_setting, unit_text
from p2pfleet.cli.options import located, with_output
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, load_config
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.node.data_dir import DataDir, folder_option, make_folder
from p2pfleet.system.files import user_id
from p2pfleet.system.login import run_tool
from p2pfleet.system.processes import is_root

SYSTEM_UNITS: Final = Path("/etc/systemd/system")
BOOTED: Final = Path("/run/systemd/system")
_HOMES = ("/home", "/root")
_PRIVATE = ("/tmp", "/var/tmp")  # noqa: S108  (a system unit has its own)

_scope = click.option(
    "--system/--user", default=None,
    help="On Linux: a system unit, which needs root, or a unit of this user (default: --system "
    "for root).",
)  # fmt: skip


@click.group()
def service() -> None:
    """Run the node in the background, from boot or login."""


@service.command(epilog=exit_codes(ExitCode.DAMAGED))
@_scope
@click.option("--print", "only_print", is_flag=True, help="Print the unit and change nothing.")
@agree_option
@located
def install(
    output: Output, place: DataDir, system: bool | None, only_print: bool, agree: bool
) -> None:
    """Install a service for the data folder's node, and start it.

    On Windows this is a task of Task Scheduler, and on macOS a launchd agent. They run the node
    while you are logged in, and need no administrator.

    On Linux it is a systemd unit. A user unit also enables lingering, so that the node runs without
    a login. A system unit is hardened and runs as the folder's owner, or for /var/lib/p2pfleet
    under an account of its own. Run the command again after changing gpu, slots, memory_mb or
    total_memory_mb.
    """
    from p2pfleet.node.telemetry_setup import read_sources

    if login := login_service(system):
        config = load_config(None, data_dir=place.folder, read_sections=read_sources)
        login.install(output, config, only_print, agree)
        return
    output.result(*install_unit(output, place, system, only_print, agree))


def install_unit(
    output: Output, place: DataDir, system: bool | None, only_print: bool, agree: bool
) -> tuple[dict[str, Any], list[str]]:
    """Install and start a systemd unit, and return the result for ``--json`` and a terminal."""
    from p2pfleet.node.telemetry_setup import read_sources

    system = _is_system(system)
    folder = _system_folder(place) if system else place.folder
    config = load_config(None, data_dir=folder, read_sections=read_sources)
    python = Path(sys.executable)
    user = _account(folder) if system else None
    if system:
        _check_visible(python, folder, user)
    text = unit_text(config, python, system=system, user=user)
    file = _unit_file(system)
    document = {"file": str(file), "system": system, "data_dir": str(folder), "unit": text}
    if only_print:
        return {**document, "installed": False}, text.splitlines()
    _check_privileges(system)
    _systemctl(system, "daemon-reload")  # fails before any change if systemd is not running
    if file.exists() and f"Environment={folder_setting(folder)}\n" not in _own_unit(file):
        raise usage_error(
            f"{file} runs the node of another data folder.",
            f"Remove it first: p2pfleet service uninstall {_flag(system)}",
        )
    if ControlClient(folder).alive() and _run("systemctl", _flag(system), "is-active", UNIT):
        raise usage_error(
            f"A node is already running in {folder}.",
            "Stop it with Ctrl-C, then run this command again.",
        )
    settle_agreement(output, config, agree)
    make_folder(file.parent)
    write_file(file, text)
    file.chmod(0o644)
    for arguments in (("daemon-reload",), ("enable", UNIT), ("restart", UNIT)):
        _systemctl(system, *arguments)
    problem = "" if system else _run("loginctl", "enable-linger")
    if problem:
        output.note(
            f"The node runs only while you are logged in ({problem}). To run it from boot: "
            f"sudo loginctl enable-linger {user_id()}"
        )
    return {**document, "installed": True, "at_boot": not problem}, [
        f"unit      {file}",
        f"status    p2pfleet status{folder_option(folder)}",
        f"log       {journal(system)}",
        f"remove    p2pfleet service uninstall {_flag(system)}",
    ]


def has_systemd() -> bool:
    """Whether systemd manages this machine, as ``sd_booted`` tells it."""
    return BOOTED.is_dir()


def host_folder(place: DataDir, serviced: bool) -> Path:
    """Return a host's data folder. Root's is one for which the service gets an account."""
    named = place.data_dir is not None or os.environ.get(DATA_DIR_VARIABLE)
    own = is_root() and (serviced or STATE_FOLDER.exists())
    return STATE_FOLDER if own and not named else place.folder


def check_host(folder: Path) -> None:
    """Raise :class:`P2pfleetError` if root's service could not run in a folder that is new."""
    if is_root() and not folder.exists():
        if folder != STATE_FOLDER:
            raise usage_error(
                f"{folder} would belong to root, and the service does not run as root.",
                f"Omit --data-dir, which then is {STATE_FOLDER}. Or create the folder first, for "
                "the account that is to run the service.",
            )
        _check_visible(Path(sys.executable), folder, None)


@service.command(epilog=exit_codes())
@_scope
@with_output
def uninstall(output: Output, system: bool | None) -> None:
    """Stop the service and remove it. The data folder is kept."""
    if login := login_service(system):
        login.uninstall(output)
        return
    system = _is_system(system)
    file = _unit_file(system)
    installed = file.exists()
    if installed:
        _check_privileges(system)
        _own_unit(file)
        _systemctl(system, "disable", "--now", UNIT)
        file.unlink()
        _systemctl(system, "daemon-reload")
    output.result(
        {"file": str(file), "system": system, "removed": installed},
        [f"removed {file}" if installed else f"there is no {file}"],
    )


@service.command(epilog=exit_codes())
@_scope
@with_output
def status(output: Output, system: bool | None) -> None:
    """Show whether the service is installed and running, and where its log is."""
    if login := login_service(system):
        state = login.state()
    else:
        system = _is_system(system)
        file = _unit_file(system)
        state = {
            "file": str(file),
            "system": system,
            "installed": file.exists(),
            "running": file.exists() and not _run("systemctl", _flag(system), "is-active", UNIT),
            "log": journal(system),
        }
    if state["installed"]:
        how = "running" if state["running"] else "not running. To start it, install it again."
        lines = [f"service   {how}", f"log       {state['log']}"]
    else:
        lines = ["service   not installed. To install it: p2pfleet service install"]
    output.result(state, lines)


def _is_system(chosen: bool | None) -> bool:
    return is_root() if chosen is None else chosen


def journal(system: bool) -> str:
    """Return the command that shows the unit's log."""
    return f"journalctl {'--unit' if system else '--user-unit'} p2pfleet"


def _flag(system: bool) -> str:
    return "--system" if system else "--user"


def _unit_file(system: bool) -> Path:
    return (SYSTEM_UNITS if system else platformdirs.user_config_path("systemd") / "user") / UNIT


def _system_folder(place: DataDir) -> Path:
    """Return the folder that was named, else the system's, else that of the user behind sudo."""
    if place != DataDir(None, None) or os.environ.get(DATA_DIR_VARIABLE):
        return place.folder
    if STATE_FOLDER.exists():
        return STATE_FOLDER
    caller = os.environ.get("SUDO_USER")
    return Path(f"~{caller}/.local/share/p2pfleet").expanduser() if caller else place.folder


def _account(folder: Path) -> str | None:
    """Return the user id that a system unit runs as; ``None`` for a dynamic account."""
    if folder == STATE_FOLDER:
        return None
    owner = folder.stat().st_uid
    if owner == 0:
        raise usage_error(
            f"{folder} belongs to root, and the service does not run as root.",
            f"Move it: mv -T {shlex.quote(str(folder))} {STATE_FOLDER}   The service then gets an "
            "account of its own.",
        )
    return str(owner)


def _check_visible(python: Path, folder: Path, account: str | None) -> None:
    hidden = _PRIVATE if account else (*_PRIVATE, *_HOMES)
    for path in (python, python.resolve(), Path(__file__), folder):
        if any(path.is_relative_to(one) for one in hidden):
            raise usage_error(
                f"A system service cannot see {path}.",
                f"Keep the data folder and Python outside {', '.join(hidden)}, and install with: "
                "sudo python3 install.py --prefix /usr/local   Or use a user unit: --user",
            )


def _check_privileges(system: bool) -> None:
    if system and not is_root():
        raise usage_error("A system unit needs root.", "Run the command with sudo, or use --user.")


def _own_unit(file: Path) -> str:
    text = file.read_text(encoding="utf-8", errors="replace")
    if not text.startswith(HEADER):
        raise usage_error(
            f"{file} was not written by this command, so it is left alone.",
            "To replace it, disable it with systemctl and delete it first.",
        )
    return text


def _systemctl(system: bool, *arguments: str) -> None:
    if problem := _run("systemctl", _flag(system), *arguments):
        raise P2pfleetError(
            f"'systemctl {_flag(system)} {' '.join(arguments)}' failed: {problem}.",
            suggest(
                "A service needs a running systemd, and a user unit also a login session (not su "
                "or sudo). Without them, use '{}'.",
                "run",
            ),
        )


def _run(program: str, *arguments: str) -> str:
    """Run a systemd tool, and return why it failed; empty on success."""
    path = shutil.which(program)
    if path is None:
        return f"{program} is not installed"
    return run_tool(path, "--no-ask-password", *arguments)
