"""Find and stop an installation's processes, nodes and services."""

import os
import re
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, default_data_dir
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.installation import relaunch
from p2pfleet.installation.layout import WINDOWS, Installation, own_installation
from p2pfleet.service.installed import Service, installed_services
from p2pfleet.system import files
from p2pfleet.system.desktop.launcher import remove_launcher
from p2pfleet.system.processes import is_root

STOP_S: Final = 60.0


def writable_installation(instead: str) -> Installation:
    """Return the installation of this command.

    Raises:
        P2pfleetError: This user cannot change it, or there is none; then ``instead`` is the advice.
    """
    if (ours := own_installation()) is None:
        raise usage_error("This copy of p2pfleet was not installed by install.py.", instead)
    if not os.access(ours.environment, os.W_OK):
        raise usage_error(
            f"You cannot write to {ours.environment}.",
            "Run the command with sudo, or as the user who installed p2pfleet.",
        )
    if is_root() and files.foreign_owner(ours.environment):
        raise usage_error(
            f"{ours.environment} belongs to another user, as do its service and data.",
            "Run the command as that user, without sudo.",
        )
    return ours


def _is_inside(file: str, ours: Installation) -> bool:
    # The interpreter itself is a link to the system's.
    return Path(os.path.realpath(Path(file).parent)).is_relative_to(ours.environment.resolve())


def services(ours: Installation) -> dict[Path, Service]:
    """Return the services that start this installation, by their data folders."""
    states = [(one, one.state()) for one in installed_services()]
    return {
        Path(os.path.realpath(state["data_dir"])): one
        for one, state in states
        if state["python"] and state["data_dir"] and _is_inside(state["python"], ours)
    }


def processes(ours: Installation) -> list[psutil.Process]:
    """Return the visible processes that run from the installation, other than this one."""
    found = []
    for one in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if one.pid != os.getpid() and _runs_from(one, ours):
                found.append(one)
    return found


def _runs_from(process: psutil.Process, ours: Installation) -> bool:
    words = process.cmdline()
    if not words or not Path(words[0]).name.lower().startswith(("python", "p2pfleet")):
        return False
    if WINDOWS:  # an environment's python.exe only starts the real one
        names = words[:1]
        with suppress(psutil.Error, OSError):
            if (starter := process.parent()) and words_of(starter)[1:] == words[1:]:
                names += words_of(starter)[:1]
                names.append(starter.exe())  # if it was started by a relative name
        return any(os.path.isabs(one) and _is_inside(one, ours) for one in names)
    names = [words[0], *_open_files(process, "in-use")]
    with suppress(psutil.AccessDenied):  # macOS replaces the first word
        names.append(process.environ().get("__PYVENV_LAUNCHER__", ""))
    if not any(os.path.isabs(one) and _is_inside(one, ours) for one in names):
        return False
    with suppress(OSError):  # a container may have another installation at the same path
        return ours.environment.samefile(f"/proc/{process.pid}/root{ours.environment}")
    return True


def _open_files(process: psutil.Process, name: str) -> list[str]:
    with suppress(psutil.Error):  # on Windows, asking can hang
        opened = [] if WINDOWS else process.open_files()
        return [one.path for one in opened if Path(one.path).name == name]
    return []


def words_of(process: psutil.Process) -> list[str]:
    """Return the command line of a process; none if it has ended."""
    with suppress(psutil.Error, OSError):
        return list(process.cmdline())
    return []


def folders_of(process: psutil.Process) -> set[Path]:
    """Return the data folders that a process has locked, or was given."""
    found = [Path(one).parent for one in _open_files(process, "lock")]
    with suppress(psutil.Error, OSError):
        given = re.search("\0--data-dir[=\0]([^\0]+)", "\0".join(words_of(process)))
        if named := given[1] if given else process.environ().get(DATA_DIR_VARIABLE):
            found.append(Path(named) if os.path.isabs(named) else Path(process.cwd(), named))
    return {Path(os.path.realpath(one)) for one in found}


def ask(folder: Path, method: str) -> dict[str, Any]:
    """Return the answer of a folder's node; an empty one if it gives none."""
    with suppress(P2pfleetError):
        answer = ControlClient(folder, 20.0).call(method)
        return answer if isinstance(answer, dict) else {}
    return {}


def nodes(ours: Installation) -> dict[Path, dict[str, Any]]:
    """Return the data folder of each node that runs from the installation, with its ``ping``."""
    own, default = processes(ours), Path(os.path.realpath(default_data_dir()))
    folders = {default, *services(ours)}.union(*map(folders_of, own))
    with suppress(OSError):
        folders.update(default.glob("networks/*"))
    pids, found = {one.pid for one in own}, {}
    for folder, service in services(ours).items():  # even if its process is not visible
        if service.running() and (ping := ask(folder, "ping")):
            pids.add(ping["pid"])
    for folder in sorted(folders):  # a data folder comes before those of its further projects
        if (ping := ask(folder, "ping")).get("pid") in pids:
            pids.remove(ping["pid"])
            found[folder] = ping
    return found


def wait_for_end(ending: Iterable[psutil.Process], within_s: float) -> list[psutil.Process]:
    """Wait for processes to end, and return those that have not."""
    left, deadline = list(ending), time.monotonic() + within_s
    while (left := [one for one in left if one.is_running() and words_of(one)]) and (
        time.monotonic() < deadline
    ):
        time.sleep(0.1)
    return left


def end(ending: Sequence[psutil.Process]) -> list[psutil.Process]:
    """Terminate processes, kill those that stay, and return any that this user cannot end."""
    left = list(ending)
    for how, within_s in ((psutil.Process.terminate, 20), (psutil.Process.kill, 5)):
        for one in left:
            with suppress(psutil.Error):
                how(one)
        left = wait_for_end(left, within_s)
    return left


def callers() -> set[int]:
    """Return the processes that wait for this one."""
    return {one.pid for one in psutil.Process().parents()}


def stop_everything(ours: Installation, note: Callable[[str], None]) -> list[psutil.Process]:
    """Remove the service and the launcher, and end the installation's processes.

    Returns:
        The processes that were spared because they wait for this one, such as a dashboard.

    Raises:
        P2pfleetError: Something cannot be stopped or removed.
    """
    for service in services(ours).values():
        service.remove(note)
        note("Removed the service")
    # Any remaining service and its launcher belong to another installation.
    if not installed_services() and (launcher := remove_launcher()):
        note(f"Removed {launcher}")
    for folder, ping in nodes(ours).items():
        note(f"Stopping the node in {folder}")
        ask(folder, "stop")
        with suppress(psutil.Error):
            wait_for_end([psutil.Process(ping["pid"])], STOP_S)
    spared = callers()
    others = [one for one in processes(ours) if one.pid not in spared]
    # The parent of a restarted node ends by itself, with the node's exit code.
    wait_for_end([one for one in others if relaunch.__name__ in words_of(one)], 20)
    if left := end(others):
        raise P2pfleetError(
            f"The process {left[0].pid} runs from {ours.environment}, and cannot be ended.",
            "End it as its user, then run this again.",
        )
    return processes(ours)
