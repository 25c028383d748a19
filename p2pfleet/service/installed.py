"""Find the installed service of either kind, and wait for its node."""

import os
import time
from contextlib import suppress
from pathlib import Path

from p2pfleet.adapters.control.client import JUST_STARTED, ControlClient, NoNode
from p2pfleet.config.node_file import NO_PROJECT
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.folders import LEFT, home_of, project_folders
from p2pfleet.node.project.transitions import starting_node
from p2pfleet.service.login_service import LoginService, login_service
from p2pfleet.service.systemd import SystemdService, scope_flag, unit_service

READY_S = 120.0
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
    return ["service", "start", *([scope_flag(found.state()["system"])] if several else [])]


def correct_start_advice(error: P2pfleetError, place: DataDir) -> None:
    """Replace the advice to use ``run`` where a node starts, is a service, or has no project."""
    if isinstance(error, NoNode):
        with suppress(P2pfleetError, OSError):
            home = home_of(place.folder)
            if starting := starting_node(home):
                error.message, error.suggestion = starting.message, starting.suggestion
            elif place.network is None and has_left(home):
                error.suggestion = "This machine has left its last project. " + NO_PROJECT
            elif words := start_command(home):
                start = f"Otherwise start its service with: p2pfleet {' '.join(words)}"
                error.suggestion = suggest(f"{JUST_STARTED} {start}")


def has_left(home: Path) -> bool:
    """Whether the machine has left its last project."""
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


def chosen_service(system: bool | None) -> Service:
    """Return the service that ``--system`` or ``--user`` selects, installed or not."""
    return login_service(system) or unit_service(system)


def installed_service(system: bool | None) -> Service:
    """Like :func:`chosen_service`, but raises :class:`P2pfleetError` if it is not installed."""
    chosen = chosen_service(system)
    if not chosen.state()["installed"]:
        raise usage_error(
            "No service is installed.",
            suggest(
                "A node in a terminal stops with Ctrl-C. For a service, run: {}", "service install"
            ),
        )
    return chosen
