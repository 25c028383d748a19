"""The last step of an interactive ``join``: offer to run the node as a service."""

import os
from pathlib import Path

import click

from p2pfleet.cli.desktop import launcher
from p2pfleet.cli.node.service import dialogue
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.node.data_dir import DataDir
from p2pfleet.service import systemd
from p2pfleet.service.installed import Service, installed_services, wait_until_ready
from p2pfleet.service.login_service import LoginService, login_service
from p2pfleet.service.systemd_unit import STATE_FOLDER
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.system.console import has_screen
from p2pfleet.system.desktop.launcher import MENU, launcher_path
from p2pfleet.system.files import is_own
from p2pfleet.system.linux.cpu_groups import in_batch_job
from p2pfleet.system.linux.lingering import CHANGE
from p2pfleet.system.processes import is_root


def offer_service(output: Output, home: Path) -> bool:
    """Ask, and install and start a service for ``home``. Return whether there now is one."""
    # A container ends with its command, and a service would outlast a cluster's allocation.
    if HAS_NAMESPACES and (1 in (os.getpid(), os.getppid()) or in_batch_job()):
        return False
    # Root's own service would fill another account's folder with files that belong to root.
    system = is_root() and (home == STATE_FOLDER or not is_own(home))
    ends_with_terminal = False
    try:
        login = _choose(system)
        at_login = login is not None
        if at_login and not has_screen():
            output.note(
                "This account has no systemd manager, so only a login to a desktop starts the node "
                "by itself. Otherwise, after a restart of the machine: p2pfleet service start"
            )
        if is_root() and not system:
            output.note("The node would run as root. An ordinary account is safer.")
        if not (at_login or system):
            lingering = systemd.lingering_for(load_config(None, data_dir=home))
            at_login = not lingering.at_boot
            if lingering.turns_on:
                output.note(f"Running in the background turns on {CHANGE}")
        when = "whenever you log in" if at_login else "whenever this machine is on"
        if not click.confirm(f"Run in the background, now and {when}?", default=True, err=True):
            return False
        if login is None:
            unit, _ = systemd.install_unit(DataDir(home, None), system, False, dialogue(output))
            ends_with_terminal = not (unit["at_boot"] or has_screen())  # it may be the only login
        else:
            login.install(load_config(None, data_dir=home), False, dialogue(output))
    except P2pfleetError as error:
        output.note(f"The node cannot run in the background. {error.message}")
        output.note(error.suggestion)
        return False
    chosen = login or systemd.SystemdService(system)
    add_launcher(output, chosen, home)
    start_service(output, chosen)
    if not ends_with_terminal:
        output.note("You can close this terminal.")
    return True


def start_service(output: Output, chosen: Service) -> None:
    """Start a service, and say how to control its node. Raises :class:`P2pfleetError`."""
    chosen.start()
    wait_until_ready(chosen)
    output.note("The node runs in the background.")
    menu = f"open p2pfleet from {MENU}, or " if has_screen() and launcher_path().exists() else ""
    output.note(suggest(f"To watch, pause, leave or uninstall, {menu}run: {{}}", "ui"))


def add_launcher(output: Output, chosen: Service, home: Path) -> None:
    """Add the launcher for a user's service. A failure is only a note."""
    try:
        if not chosen.state()["system"]:
            output.note(f"launcher  {launcher.install(home)}")
    except (OSError, P2pfleetError) as error:
        output.note(f"No launcher was added: {error}")


def _choose(system: bool) -> LoginService | None:
    """Return the service to install; ``None`` for a systemd unit. Raises :class:`P2pfleetError`."""
    for other in installed_services():
        if (state := other.state())["system"] == system:
            raise P2pfleetError(
                f"There is a service for another data folder already ({state['file']}).",
                "To replace it, run 'p2pfleet service uninstall' and join again.",
            )
    return login_service(system, autostart=not (system or systemd.has_user_manager()))
