"""Take a volunteer's name off the page of a project that it leaves, and say what stays."""

from pathlib import Path
from typing import Final, NamedTuple

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.logs import logged_aside
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.ports.replies.public import WITHDRAW_NAME, NameLeft

WAIT_S: Final = 20.0


class Withdrawal(NamedTuple):
    """The ``pages`` that may still show the name, and what to tell the user."""

    pages: list[str]
    lines: list[str]


def withdraw_name(output: Output, home: Path, folder: Path) -> Withdrawal:
    """Ask the project in ``folder`` to drop the name. No failure keeps the user from leaving."""
    from p2pfleet.node.project.description import read_project
    from p2pfleet.node.project.figures.withdrawal import page_servers, remedy

    try:
        project = read_project(folder)
        if project is None or not (folder / "node.sqlite").exists():  # no node has run
            return Withdrawal([], [])
        me = folder_key(folder).peer
    except P2pfleetError as error:
        return Withdrawal([], [f"if you chose a name, it stays on the project's page: {error}"])
    pages = sorted(set(page_servers(project.description).values()))
    try:
        left = _ask(output, home, folder)
    except P2pfleetError as error:
        left, why = NameLeft(pages, []), f"this machine could not tell it ({error.message})"
    else:
        why = "the machine behind it could not be reached"
    if left is None:
        return Withdrawal([], [])
    lines = []
    if cleared := [page for page in pages if page not in left.pages]:
        lines.append(f"within a minute, your name is off {' and '.join(cleared)}")
        if any(page not in (host.page for host in project.hosts) for page in cleared):
            lines[-1] += "; if that page is a static copy, from its next export on"
    if left.pages:
        lines.append(f"your name may stay on {' and '.join(left.pages)}, because {why}")
        lines.append(remedy(project.description, me))
    elif left.peers:
        lines.append(
            f"it stays in the records of {len(left.peers)} of the project's machines, which could "
            "not be reached"
        )
    return Withdrawal(left.pages, lines)


def _ask(output: Output, home: Path, folder: Path) -> NameLeft | None:
    """Withdraw the name through the running node, or through one that computes nothing.

    Returns ``None`` if no node of the project can have a name.
    """
    import trio
    from msgspec.structs import replace

    from p2pfleet.node.project.figures.withdrawal import holders_file
    from p2pfleet.node.project.folders import project_configs
    from p2pfleet.node.project.transitions import despite_transitions

    client, first = ControlClient(folder, 2 * WAIT_S), load_config(None, data_dir=home)
    if not (first.display_name or holders_file(folder).load()):
        return None
    output.note("taking your name off the project's page")

    async def ask(config: NodeConfig, told: bool) -> object:
        from p2pfleet.node.app import open_node

        async with open_node(config, temporary=True) as node:
            return await node.call(WITHDRAW_NAME.name, wait_s=WAIT_S, told=told)

    def attempt() -> NameLeft:
        if client.alive():
            return WITHDRAW_NAME.call_sync(client, wait_s=WAIT_S)
        own = next(one for one in project_configs(first) if one.data_dir == folder)
        config = replace(own, display_name="", roles=("publisher",), slots=0, visitors=False)
        with logged_aside(home / "client.log", config.log_level):
            return WITHDRAW_NAME.decode(trio.run(ask, config, bool(own.display_name)))

    return despite_transitions(attempt)
