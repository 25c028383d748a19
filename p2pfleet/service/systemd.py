"""Install, control and remove the systemd unit of the system or of this user."""

import os
import shlex
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import platformdirs

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, NodeConfig, load_config
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.installation.layout import stable_python
from p2pfleet.node.data_dir import DataDir, folder_option, make_folder
from p2pfleet.service.dialogue import Dialogue
from p2pfleet.service.systemd_unit import (
    HEADER,
    STATE_FOLDER,
    UNIT,
    folder_setting,
    unit_paths,
    unit_text,
)
from p2pfleet.system.linux.lingering import Lingering, undo_lingering
from p2pfleet.system.linux.locked_home import login_lock
from p2pfleet.system.login import run_tool
from p2pfleet.system.processes import is_root

SYSTEM_UNITS: Final = Path("/etc/systemd/system")
BOOTED: Final = Path("/run/systemd/system")
_HOMES = ("/home", "/root")
_PRIVATE = ("/tmp", "/var/tmp")  # noqa: S108  (a system unit has its own)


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
        return not _run("systemctl", scope_flag(self._system), "is-active", UNIT)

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
            _run(
                "systemctl", scope_flag(self._system), "reset-failed", UNIT
            )  # or it may stay listed
            with os_errors_explained(self._file.parent):
                if not self._system and (told := undo_lingering()):
                    note(told)
        return installed


def install_unit(
    place: DataDir, system: bool | None, only_print: bool, dialogue: Dialogue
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
            f"Remove it first: p2pfleet service uninstall {scope_flag(system)}",
        )
    if ControlClient(folder).alive() and _run("systemctl", scope_flag(system), "is-active", UNIT):
        raise usage_error(
            f"A node is already running in {folder}.",
            "Stop it with Ctrl-C, then run this command again.",
        )
    dialogue.settle_agreement(config)
    make_folder(file.parent)
    write_file(file, text)
    file.chmod(0o644 if system else 0o600)  # a user's may hold the password of a proxy
    for arguments in (("daemon-reload",), ("enable", UNIT), ("restart", UNIT)):
        _systemctl(system, *arguments)
    with os_errors_explained(file.parent):
        at_boot, told = (True, "") if system else lingering_for(config).apply()
    if told:
        dialogue.note(told)
    return {**document, "installed": True, "at_boot": at_boot}, [
        f"unit      {file}",
        f"status    p2pfleet status{folder_option(folder)}",
        f"log       {journal(system)}",
        f"remove    p2pfleet service uninstall {scope_flag(system)}",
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


def unit_service(system: bool | None) -> SystemdService:
    """Return the unit of that scope; by default the only one that is installed."""
    units = [one for one in (False, True) if os.path.exists(_unit_file(one))]
    return SystemdService(units[0] if system is None and len(units) == 1 else _is_system(system))


def _is_system(chosen: bool | None) -> bool:
    return is_root() if chosen is None else chosen


def journal(system: bool) -> str:
    """Return the command that shows the unit's log."""
    return f"journalctl {'--unit' if system else '--user-unit'} p2pfleet"


def scope_flag(system: bool) -> str:
    """Return the option that selects the system's unit or this user's."""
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
    if problem := _run("systemctl", scope_flag(system), *arguments):
        raise P2pfleetError(
            f"'systemctl {scope_flag(system)} {' '.join(arguments)}' failed: {problem}.",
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
