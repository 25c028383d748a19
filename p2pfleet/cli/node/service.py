"""The ``service`` commands: run a node under systemd, or through :mod:`login_service`."""

from __future__ import annotations

import os
import shlex
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click
import platformdirs

from p2pfleet.adapters.control.client import JUST_STARTED, ControlClient, NoNode
from p2pfleet.cli.node.agreement import settle_agreement
from p2pfleet.cli.node.init import agree_option
from p2pfleet.cli.node.login_service import LoginService, login_service
from p2pfleet.cli.node.systemd_unit import (
    HEADER,
    STATE_FOLDER,
    UNIT,
    folder_setting,
    unit_paths,
    unit_text,
)
from p2pfleet.cli.options import located, with_output
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, NO_PROJECT, NodeConfig, load_config
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.installation.layout import stable_python
from p2pfleet.node.data_dir import DataDir, folder_option, make_folder
from p2pfleet.node.project.folders import LEFT, home_of, project_folders
from p2pfleet.node.project.transitions import starting_node
from p2pfleet.system.linux.lingering import Lingering, undo_lingering
from p2pfleet.system.linux.locked_home import login_lock
from p2pfleet.system.login import run_tool
from p2pfleet.system.processes import is_root

SYSTEM_UNITS: Final = Path("/etc/systemd/system")
BOOTED: Final = Path("/run/systemd/system")
READY_S = 120.0
_HOMES = ("/home", "/root")
_PRIVATE = ("/tmp", "/var/tmp")  # noqa: S108  (a system unit has its own)

_scope = click.option(
    "--system/--user", default=None,
    help="On Linux: a system unit, which needs root, or a unit of this user (default: --system "
    "for root; all commands but install take the only unit that is installed).",
)  # fmt: skip


class SystemdService:
    """The system's unit or this user's, with the methods of :class:`LoginService`."""

    def __init__(self, system: bool) -> None:
        self._system, self._file = system, _unit_file(system)
        self.name = str(self._file)

    def state(self) -> dict[str, Any]:
        """Return the fields of ``service status``."""
        installed, text = os.path.exists(self._file), ""
        with suppress(OSError):
            text = self._file.read_text(encoding="utf-8", errors="replace")
        return {
            "file": str(self._file),
            "system": self._system,
            "installed": installed,
            "running": installed and self.running(),
            "log": journal(self._system),
            **unit_paths(text),
        }

    def running(self) -> bool:
        """Whether the unit is active."""
        return not _run("systemctl", _flag(self._system), "is-active", UNIT)

    def start(self) -> None:
        """Start the unit, unless it runs. The node is ready some seconds later."""
        _check_privileges(self._system)
        _systemctl(self._system, "start", UNIT)

    def stop(self) -> None:
        """Stop the unit, until :meth:`start` or the next boot."""
        _check_privileges(self._system)
        _systemctl(self._system, "stop", UNIT)

    def remove(self, note: Callable[[str], None]) -> bool:
        """Stop the node, remove the unit and undo its lingering. Return whether there was one."""
        if installed := self._file.exists():
            _check_privileges(self._system)
            _own_unit(self._file)
            _systemctl(self._system, "disable", "--now", UNIT)
            with os_errors_explained(self._file):
                self._file.unlink()
            _systemctl(self._system, "daemon-reload")
            _run("systemctl", _flag(self._system), "reset-failed", UNIT)  # or it may stay listed
            with os_errors_explained(self._file.parent):
                if not self._system and (told := undo_lingering()):
                    note(told)
        return installed


Service = LoginService | SystemdService


def installed_services() -> list[Service]:
    """Return this user's service and the system's, as far as they are installed."""
    found: list[Service | None] = [SystemdService(False), SystemdService(True)]
    with suppress(P2pfleetError):  # root has none on macOS
        found.insert(0, login_service(None))
    return [one for one in found if one and one.state()["installed"]]


def service_of(folder: Path) -> Service | None:
    """Return the installed service that runs the node of a data folder."""
    for one in installed_services():
        named = one.state()["data_dir"]
        if named and os.path.realpath(named) == os.path.realpath(folder):
            return one
    return None


def start_command(folder: Path) -> list[str]:
    """Return the arguments of p2pfleet that start a data folder's service; none without one."""
    if (found := service_of(folder)) is None:
        return []
    several = len(installed_services()) > 1
    return ["service", "start", *([_flag(found.state()["system"])] if several else [])]


def correct_start_advice(error: P2pfleetError, place: DataDir) -> None:
    """Replace the advice to use ``run`` where a node starts, is a service, or has no project."""
    if isinstance(error, NoNode):
        with suppress(P2pfleetError, OSError):
            home = home_of(place.folder)
            if starting := starting_node(home):
                error.message, error.suggestion = starting.message, starting.suggestion
            elif place.network is None and _has_left(home):
                error.suggestion = "This machine has left its last project. " + NO_PROJECT
            elif words := start_command(home):
                start = f"Otherwise start its service with: p2pfleet {' '.join(words)}"
                error.suggestion = suggest(f"{JUST_STARTED} {start}")


def _has_left(home: Path) -> bool:
    return os.path.exists(home / LEFT) and not project_folders(home)


def wait_until_ready(chosen: Service) -> None:
    """Wait until the node of a started service answers. Raises :class:`P2pfleetError`."""
    state, until = chosen.state(), time.monotonic() + READY_S
    advice = f"Its log says why: {state['log']}"
    while state["data_dir"] and not ControlClient(Path(state["data_dir"]), 5.0).alive():
        if not chosen.running():
            raise P2pfleetError("The service's node ended right after its start.", advice)
        if time.monotonic() > until:
            raise P2pfleetError(f"The service's node is not ready after {READY_S:g} s.", advice)
        time.sleep(0.3)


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

    On Linux it is a systemd unit. From a desktop, a user unit starts at login. Elsewhere, and for a
    host, the command turns on lingering so that it starts at boot, unless your home folder is
    locked until you log in. A system unit is hardened and runs as the folder's owner, or for
    /var/lib/p2pfleet under an account of its own. For a system unit, run the command again after
    changing gpu, slots, memory_mb or total_memory_mb.
    """
    from p2pfleet.node.telemetry_setup import read_sources

    if login := login_service(system):
        config = load_config(None, data_dir=place.folder, read_sections=read_sources)
        output.result(*login.install(output, config, only_print, agree))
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
    python = stable_python()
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
    file.chmod(0o644 if system else 0o600)  # a user's may hold the password of a proxy
    for arguments in (("daemon-reload",), ("enable", UNIT), ("restart", UNIT)):
        _systemctl(system, *arguments)
    with os_errors_explained(file.parent):
        at_boot, told = (True, "") if system else lingering_for(config).apply()
    if told:
        output.note(told)
    return {**document, "installed": True, "at_boot": at_boot}, [
        f"unit      {file}",
        f"status    p2pfleet status{folder_option(folder)}",
        f"log       {journal(system)}",
        f"remove    p2pfleet service uninstall {_flag(system)}",
    ]


def lingering_for(config: NodeConfig) -> Lingering:
    """Return what installing a user unit for ``config`` would do about lingering."""
    serves_others = bool(config.page.url) or "bootstrap" in config.roles
    return Lingering.find((_unit_file(False), config.data_dir, Path(__file__)), serves_others)


def has_systemd() -> bool:
    """Whether systemd manages this machine, as ``sd_booted`` tells it."""
    return BOOTED.is_dir()


def has_user_manager() -> bool:
    """Whether this user's systemd manager can be reached. After su or sudo it cannot."""
    return not _run("systemctl", "--user", "show-environment")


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
        _check_visible(stable_python(), folder, None)


@service.command(epilog=exit_codes())
@_scope
@with_output
def uninstall(output: Output, system: bool | None) -> None:
    """Stop the service and remove it, and any lingering that it turned on.

    The data folder is kept.
    """
    chosen = _chosen(system)
    state, removed = chosen.state(), chosen.remove(output.note)
    output.result(
        {"file": state["file"], "system": state["system"], "removed": removed},
        [f"removed {chosen.name}" if removed else "no service is installed"],
    )


@service.command(epilog=exit_codes())
@_scope
@with_output
def start(output: Output, system: bool | None) -> None:
    """Start the installed service, and wait until its node is ready."""
    chosen = _installed(system)
    folder = chosen.state()["data_dir"]
    if folder and _has_left(Path(folder)):
        raise usage_error("This machine has left its last project.", NO_PROJECT)
    if folder and not chosen.running() and ControlClient(Path(folder)).alive():
        raise usage_error(
            f"A node is already running in {folder}, outside the service.",
            "Stop it with Ctrl-C, then run this command again.",
        )
    chosen.start()
    wait_until_ready(chosen)
    output.result(chosen.state(), ["service   running"])


@service.command(epilog=exit_codes())
@_scope
@with_output
def stop(output: Output, system: bool | None) -> None:
    """Stop the service's node, which first hands its units back.

    The service stays installed, and starts again at the next boot or login. To stop computing for
    longer, use 'p2pfleet pause'.
    """
    chosen = _installed(system)
    chosen.stop()
    until = "login to the desktop" if isinstance(chosen, LoginService) else "boot or login"
    output.result(
        chosen.state(),
        [f"service   stopped until the next {until}, or: p2pfleet service start"],
    )


@service.command(epilog=exit_codes())
@_scope
@with_output
def status(output: Output, system: bool | None) -> None:
    """Show whether the service is installed and running, and where its log is."""
    state = _chosen(system).state()
    if state["installed"]:
        how = "running" if state["running"] else "not running. To start it: p2pfleet service start"
        if not state["running"] and state["data_dir"] and _has_left(Path(state["data_dir"])):
            how = "not running, since this machine has left its last project"
        lines = [f"service   {how}", f"log       {state['log']}"]
    else:
        lines = ["service   not installed. To install it: p2pfleet service install"]
    output.result(state, lines)


def _chosen(system: bool | None) -> Service:
    if login := login_service(system):
        return login
    units = [one for one in (False, True) if os.path.exists(_unit_file(one))]
    return SystemdService(units[0] if system is None and len(units) == 1 else _is_system(system))


def _installed(system: bool | None) -> Service:
    chosen = _chosen(system)
    if not chosen.state()["installed"]:
        raise usage_error(
            "No service is installed.",
            suggest(
                "A node in a terminal stops with Ctrl-C. For a service, run: {}", "service install"
            ),
        )
    return chosen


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
    home = next((one for one in folder.parents if one.parent == Path(_HOMES[0])), None)
    if home and (lock := login_lock(home, [folder])):
        raise usage_error(
            f"A system service cannot read {folder} at boot, because {home} {lock}.",
            f"Use a user unit (--user, without sudo), or move the folder to {STATE_FOLDER}.",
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
