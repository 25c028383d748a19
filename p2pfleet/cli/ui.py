"""``ui``: serve the dashboard and open it in the browser."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.options import FOLDER, located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import usage_error
from p2pfleet.installation.layout import WINDOWS
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.folders import has_project
from p2pfleet.node.signals import Interruptions
from p2pfleet.system.console import has_screen, quote

if TYPE_CHECKING:
    from p2pfleet.ui.fleet import Fleet
    from p2pfleet.ui.server import Served

_SERVING = "serving the dashboard; press Ctrl-C to stop"
IDLE_S = 1800.0
"""The launcher's server ends once no page has asked for this long."""
HANDOVER_VARIABLE = "P2PFLEET_UI_UPGRADED"
"""Gives the next release's server the token that open pages have."""


@click.command(epilog=exit_codes())
@click.option(
    "--testnet", metavar="DIR", type=FOLDER,
    help="Show all nodes of the testnet in DIR, and the node that publishes to it.",
)  # fmt: skip
@click.option("--no-open", is_flag=True, help="Only print the address; do not open a browser.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, help="TCP port (default: any free one)."
)
@click.option(
    "--listen", metavar="ADDRESS", default="127.0.0.1", show_default=True,
    help="Address to listen on. 0.0.0.0 serves other machines, without encryption.",
)  # fmt: skip
@click.option(
    "--public-url", metavar="URL",
    help="The address that the browser uses, behind a reverse proxy or under another host name, "
    "such as https://home.example.org/fleet/.",
)  # fmt: skip
@click.option("--launched", is_flag=True, hidden=True)
@located
def ui(
    output: Output,
    place: DataDir,
    testnet: Path | None,
    no_open: bool,
    port: int,
    listen: str,
    public_url: str | None,
    launched: bool = False,
) -> None:
    """Open a dashboard of this node in the browser.

    It shows what the machine is doing, your jobs and the network, for each of its projects. You can
    pause the node, change its limits, leave a project, upgrade or uninstall p2pfleet, and invite
    members to a closed network that you own. It runs until Ctrl-C, also while the node is stopped.

    The printed address contains a random token that gives full access. The environment variable
    P2PFLEET_UI_TOKEN sets a fixed one, such as for Prometheus, which reads /metrics. A dashboard
    with a fixed token, or for other machines, cannot start the node, leave, upgrade or uninstall.
    """
    from p2pfleet.cli.desktop.launcher import only_server
    from p2pfleet.service.installed import start_command
    from p2pfleet.system.login import start_detached
    from p2pfleet.ui.server import TOKEN_VARIABLE, serving
    from p2pfleet.ui.upkeep import Operation, Upkeep, program

    if launched:
        os.environ.pop(TOKEN_VARIABLE, None)
    folder = place.folder.absolute()
    upkeep = Upkeep(folder, partial(start_command, folder), launched)
    if token := os.environ.pop(HANDOVER_VARIABLE, ""):
        upkeep.operation = Operation("upgrade", result={})
    with suppress(KeyboardInterrupt), Interruptions().raised():
        with ExitStack() as stack:
            record = stack.enter_context(only_server(folder)) if launched else None
            if launched and record is None:
                return
            fleet = _fleet(output, place, testnet)
            served = stack.enter_context(serving(fleet, listen, port, public_url, upkeep, token))
            if record is not None:
                record(served.port, served.token)
            elif not token:
                _announce(output, served, listen, proxied=public_url is not None)
            if not no_open:
                open_browser(served.launch_url)
            while not upkeep.upgraded.wait(min(1.0, IDLE_S)):
                idle = not upkeep.busy and time.monotonic() - served.dashboard.used_s > IDLE_S
                if launched and idle:
                    return
        again = [*program(), "ui", "--no-open", f"--data-dir={folder}"]
        again += [f"--listen={listen}", f"--port={served.port}"]
        variables = os.environ | {HANDOVER_VARIABLE: served.token}
        if launched:
            start_detached([*again, "--launched"], env=variables)
        elif WINDOWS:
            sys.exit(subprocess.call(again, env=variables))
        else:  # so that this version can be deleted
            os.execvpe(again[0], again, variables)  # noqa: S606


def _announce(output: Output, served: Served, listen: str, proxied: bool) -> None:
    if served.exposed:
        output.note(
            f"warning: other machines can reach the dashboard on {listen}, over plain HTTP. "
            "Anyone who sees the token can control this node. Outside a trusted network, use "
            "an SSH tunnel instead."
        )
    if proxied:
        output.note(f"the dashboard listens on {served.listening}; a proxy must forward there")
    click.echo(json.dumps({"url": served.url}) if output.as_json else served.url)
    sys.stdout.flush()
    output.note(_SERVING)


def _fleet(output: Output, place: DataDir, directory: Path | None) -> Fleet:
    from p2pfleet.local.cluster import LocalNetwork
    from p2pfleet.ui.fleet import Fleet

    if directory is None:
        if place.network is None and not has_project(place.folder):
            output.note(
                "This machine has no project yet. To help one, run: "
                f"{command(place, 'join', 'LINK')}   To start one: "
                f"{command(place, 'project', 'new', 'NAME')}"
            )
        return Fleet(place.folder)
    testnet = LocalNetwork(directory, output.note)
    if not testnet.nodes:
        raise usage_error(
            f"there is no testnet in {testnet.directory}.",
            f"Start one: p2pfleet testnet up --dir {quote(testnet.directory)}",
        )
    if place.data_dir is None and any(node.publisher for node in testnet.nodes):
        return Fleet(None, testnet)
    return Fleet(DataDir(place.data_dir, testnet.network_file).folder, testnet)


def open_browser(url: str) -> None:
    """Open a page, unless there is no screen: a text browser could not show it."""
    import webbrowser

    if has_screen():
        # Some browsers return only when their window is closed.
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
