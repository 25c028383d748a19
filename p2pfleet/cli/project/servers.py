"""The owner's side of hosts: ``--add-host``, what to run there, and delivering a change."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.options import stacked
from p2pfleet.cli.output import Output
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.core.model.puzzle import DEFAULT_TIME
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.logs import logged_aside
from p2pfleet.node.project.description import Project, read_project
from p2pfleet.node.project.description.source import named_source
from p2pfleet.node.project.owner import description, hosts
from p2pfleet.node.project.owner.entry_points import FIRST_PORT
from p2pfleet.node.project.owner.host_texts import Token, write_key, write_token
from p2pfleet.node.project.owner.new_host import NewHost
from p2pfleet.ports.control import Link
from p2pfleet.system.console import quote

if TYPE_CHECKING:
    from p2pfleet.local.embedded import Ended

DELIVER_S = 30.0

server_options = stacked(
    click.option(
        "--add-host", "server", metavar="NAME",
        help="Make the server with this DNS name or public IP address a host of the project, and "
        "print the command to run there. Behind a proxy, it may be a URL with a port or a path.",
    ),
    click.option(
        "--add-host-port", "server_port", type=click.IntRange(1024, 65534),
        help=f"The TCP port at which nodes dial that host (default: {FIRST_PORT}).",
    ),
)  # fmt: skip


def given_server(text: str | None, port: int | None) -> hosts.Server | None:
    """Read ``--add-host`` and ``--add-host-port``. Raises :class:`P2pfleetError`."""
    if text is None and port is not None:
        raise usage_error("--add-host-port needs --add-host.", "Give both.")
    return None if text is None else hosts.parse_server(text, port or FIRST_PORT)


@contextmanager
def generating(output: Output, what: str, slow: bool) -> Iterator[None]:
    """Show the progress of a search for a key that fits a puzzle, if that is ``slow``."""
    began = time.monotonic()
    if slow:
        output.note(f"generating {what}; this takes {DEFAULT_TIME}")
    with output.while_busy(
        lambda: f"still generating {what} ({duration(time.monotonic() - began)} so far)"
    ):
        yield


def make_host(output: Output, server: hosts.Server, parameters: NetworkParameters) -> NewHost:
    """Make a key for ``server`` that fits the network."""
    if (address := parse_host(hosts.name_of(server.page))) and address.is_global:
        output.note(
            f"The host's link works only while the server keeps the address {address}, and Let's "
            "Encrypt certifies an address for only six days at a time. A DNS name is safer."
        )
    with generating(output, "the host's key", parameters.puzzle_bits > 0):
        return NewHost(server, *description.member_key(parameters))


def note_change(
    output: Output, known: Project, project: Project, new: NewHost | None, was_own: bool
) -> None:
    """Say what a change of hosts means for the link and for the servers."""
    gone = [one for one in known.hosts if one not in project.hosts]
    if not (gone or new):
        return
    for one in gone:
        if new and hosts.name_of(one.page) == hosts.name_of(new.server.page):
            output.note(f"The old key of {one.page} is no longer a host's.")
        else:
            output.note(
                f"{one.page} is no longer a host. On that server, run 'p2pfleet service uninstall' "
                "and delete its data folder."
            )
    if project.link != known.link:
        old = "while this node runs and can be reached" if was_own else "until that server stops"
        output.note(
            f"The link is now {project.link}; hand it out once its page answers. The old one works "
            f"{old}. Members follow once they hear of the change."
        )
    elif new and new.server.page != project.description.page:
        output.note(
            f"The link stays. The new host serves the page too, at {new.server.page}; --page "
            "moves the link there."
        )
    else:
        output.note("The link stays.")


def instructions(
    folder: Path, project: Project, new: NewHost, visitors: bool | None
) -> tuple[dict[str, Any], list[str]]:
    """Return what to do on the server, for ``--json`` and for a terminal."""
    page, name = new.server.page, hosts.name_of(new.server.page)
    words = [_command(project, new.peer)]
    words += ["--behind-proxy"] if hosts.needs_proxy(page) or not hosts.is_certifiable(name) else []
    words += ["--no-visitors"] if visitors is False else []
    if source := named_source(folder).load():
        words += ["--source", quote(source)]
    command = " ".join(words)
    key = write_key(new.seed, new.peer, load_network(folder / NETWORK_FILE))
    install = _install_steps(folder, name)
    document = {"peer": peer_text(new.peer), "page": page, "command": command, "key": key}
    return document | {"install": install}, [
        "",
        f"1. {name} must lead to a Linux server. Install p2pfleet there; it is not on PyPI, and",
        "   needs Python with venv (Debian and Ubuntu: apt install python3-venv).",
        *(f"     {one}" for one in install),
        "2. On the server, as root, run this line:",
        "",
        command,
        "",
        "3. Paste this key when it asks. The key is secret, and this machine keeps no copy.",
        "",
        key,
    ]


def _command(project: Project, peer: PeerId) -> str:
    return f"p2pfleet project host {write_token(Token(project, peer))}"


def _install_steps(folder: Path, name: str) -> list[str]:
    """Pack this copy of p2pfleet, so that the server gets the same release."""
    from p2pfleet.ui.public.archive import ARCHIVE_FILE, own_archive

    install = "python3 p2pfleet/install.py --prefix /usr/local"
    file, target = folder / ARCHIVE_FILE, f"[{name}]" if ":" in name else name
    try:
        with os_errors_explained(file):
            replace_file(file, own_archive().content)
    except P2pfleetError:
        return [f"server, as root, beside a clone of p2pfleet:  {install}"]
    return [
        f"here:             scp {quote(file)} {quote(f'root@{target}:')}",
        f"server, as root:  python3 -m zipfile -e {ARCHIVE_FILE} . && {install}",
    ]


def with_owners_node[Result](
    folder: Path, running: bool, body: Callable[[Link], Awaitable[Result]], also: Sequence[str] = ()
) -> Ended[Result]:
    """Run ``body`` against the folder's node, or a publisher in this process while there is none.

    That one also connects to the addresses ``also``. Raises :class:`P2pfleetError`.
    """
    from p2pfleet.api.following_link import follow_nodes
    from p2pfleet.api.link import LOG_FILE, open_embedded
    from p2pfleet.local.embedded import supervise

    with logged_aside(folder / LOG_FILE, "info"):
        config = load_config(None, data_dir=folder, roles=("publisher",), bootstrap=also)
        nodes = follow_nodes(DataDir(folder, None), lambda: open_embedded(config), running=running)
        return supervise(nodes, body)


def deliver(
    output: Output,
    folder: Path,
    project: Project,
    running: bool,
    targets: Sequence[Host],
    also: Sequence[str],
) -> None:
    """Bring ``project`` to the hosts, and say of each whether its page shows it.

    Args:
        running: Whether the folder's node runs. While none does, one runs in this process.
        also: The addresses of ``targets`` that the project no longer lists.
    """
    import trio

    from p2pfleet.node.project.description.page_fetch import fetch_offers
    from p2pfleet.system.nurseries import ungrouped

    waiting = list(targets)

    async def anywhere(url: str) -> bool:
        return True

    async def confirm(link: Link, host: Host) -> None:
        while True:
            shown = [one.verified for one in await fetch_offers(host.page, anywhere)]
            # The node signs again if its own addresses have changed.
            if any(one and one.verified in shown for one in (project, read_project(folder))):
                return waiting.remove(host)
            await link.call("ping")  # replaces a node that has stopped
            await trio.sleep(1)

    async def confirm_all(link: Link) -> None:
        with ungrouped(), trio.move_on_after(DELIVER_S):
            async with trio.open_nursery() as nursery:
                for host in targets:
                    nursery.start_soon(confirm, link, host)

    output.note("passing the change to the hosts")
    with suppress(P2pfleetError):
        with_owners_node(folder, running, confirm_all, also)
    later = (
        "The running node passes it on when it reaches that host."
        if running and ControlClient(folder).alive()
        else f"Once that host is up, run: p2pfleet project update{folder_option(folder)}"
    )
    for host in targets:
        if host not in waiting:
            output.note(f"{host.page} has the change.")
        elif host in project.hosts and project.parameters.closed and project.retired:
            output.note(
                f"{host.page} does not show the change. A closed project's host admits a new key "
                f"only once it knows of it. On that server, run: {_command(project, host.peer)}"
            )
        elif host in project.hosts:
            output.note(f"{host.page} does not show the change yet. {later}")
        else:
            output.note(
                f"The removed host {host.page} was not reached, or does not show the change. "
                "Members that reach no other node of the project must join again by its link."
            )
