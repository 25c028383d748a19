"""The ``service`` commands, which run a node in the background."""

from pathlib import Path

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.agreement import settle_agreement
from p2pfleet.cli.node.init import agree_option
from p2pfleet.cli.options import located, with_output
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import NO_PROJECT, load_config
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.service.dialogue import Dialogue
from p2pfleet.service.installed import chosen_service, has_left, installed_service, wait_until_ready
from p2pfleet.service.login_service import LoginService, login_service
from p2pfleet.service.systemd import install_unit

_scope = click.option(
    "--system/--user", default=None,
    help="On Linux: a system unit, which needs root, or a unit of this user (default: --system "
    "for root; all commands but install take the only unit that is installed).",
)  # fmt: skip


def dialogue(output: Output, agree: bool = False) -> Dialogue:
    """Return how an installation asks and tells this command's user."""
    return Dialogue(lambda config: settle_agreement(output, config, agree), output.note)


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
        output.result(*login.install(config, only_print, dialogue(output, agree)))
        return
    output.result(*install_unit(place, system, only_print, dialogue(output, agree)))


@service.command(epilog=exit_codes())
@_scope
@with_output
def uninstall(output: Output, system: bool | None) -> None:
    """Stop the service and remove it, and any lingering that it turned on.

    The data folder is kept.
    """
    chosen = chosen_service(system)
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
    chosen = installed_service(system)
    folder = chosen.state()["data_dir"]
    if folder and has_left(Path(folder)):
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
    chosen = installed_service(system)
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
    state = chosen_service(system).state()
    if state["installed"]:
        how = "running" if state["running"] else "not running. To start it: p2pfleet service start"
        if not state["running"] and state["data_dir"] and has_left(Path(state["data_dir"])):
            how = "not running, since this machine has left its last project"
        lines = [f"service   {how}", f"log       {state['log']}"]
    else:
        lines = ["service   not installed. To install it: p2pfleet service install"]
    output.result(state, lines)
